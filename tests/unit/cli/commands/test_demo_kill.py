"""Claims about the worker that ``paceline demo`` kills, with a process of the test's own as the worker."""

import io
import signal
import subprocess

from rich.console import Console as Screen

from paceline.cli.commands.demo_kill import DemoWorkerKiller
from paceline.cli.terminal.console import Console
from paceline.config import Job
from paceline.events import Notice, Process, Started
from tests.support.fake_engine import metric


def make_killer(samples: int) -> DemoWorkerKiller:
    job, stream = Job("text", workers=2), io.StringIO()
    return DemoWorkerKiller(job, samples, Console(job, Screen(file=stream), stream, live=False))


def test_demo_kills_worker_1_midway_and_counts_samples() -> None:
    with subprocess.Popen(["sleep", "60"]) as worker:
        watch = make_killer(samples=8 * 32)
        watch(Started("runs/a", [Process("worker", 0, 0, "here"), Process("worker", 1, worker.pid, "here")]))
        for step in range(1, 4):
            watch(metric(step))
        assert worker.poll() is None
        watch(metric(4))
        assert worker.wait() == -signal.SIGKILL
    for step, samples in enumerate([32, 16, 16, 32, 16, 16], 5):  # one step had all gradients already
        watch(metric(step, samples=samples))
    assert watch.recovery_report_lines() == [
        "worker 1 was killed after step 4; the others made 2 steps until another process had taken its place",
        "256 samples in the data, 256 counted: none lost, none twice",
    ]
    watch(metric(11, samples=16))
    assert watch.recovery_report_lines()[1] == "256 samples in the data, 272 counted"


def test_demo_kills_no_worker_after_real_death() -> None:
    with subprocess.Popen(["sleep", "60"]) as worker:
        watch = make_killer(samples=32)
        watch(Started("runs/a", [Process("worker", 1, worker.pid, "here")]))
        watch(Notice(1.0, "died", "worker 1 was killed; another takes its place", "worker", 1))
        watch(metric(1))
        assert worker.poll() is None
        worker.terminate()
    assert watch.recovery_report_lines() == []
