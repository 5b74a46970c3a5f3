"""Whatever ends a run, it can be resumed, and then each sample has counted once in each epoch."""

from __future__ import annotations

import json
import os
import signal

import pytest

from tests.support.processes.kills import COUNTING_MODULE
from tests.support.processes.runner import CommandResult, Runner, await_death, open_pids

SAMPLES = 400

# Worker 0 writes how often each sample was counted. The script fails in the second epoch, if it is to, until there is a
# file "mended".
SCRIPT = """
import json
import os
import signal
import sys
from pathlib import Path

from counting import job, mark

import paceline

fails, rank = sys.argv[1], int(sys.argv[2])
run = paceline.init()
counts, optimizer, loader = job(400, shuffle=True)
optimizer, loader = run.wrap(optimizer, loader)
for epoch in range(10**6):
    for step, (numbers,) in enumerate(loader):
        if epoch == 1 and step == 7 and rank in (run.rank, -1) and not Path("mended").exists():
            if fails == "raises":
                raise ValueError("a bug")
            if fails == "exits":
                sys.exit("it gave up")
            if fails == "dies":
                os.kill(os.getpid(), signal.SIGKILL)
        mark(counts, numbers)
        optimizer.step()
    if run.finished:
        break
if run.is_main:
    (run.directory / "counts.json").write_text(json.dumps(counts.detach().tolist()))
"""


def resumed(runner: Runner, first: CommandResult, epochs: int) -> CommandResult:
    """Resumes the run until ``epochs`` epochs are finished."""
    (runner.cwd / "mended").touch()
    ended = runner.paceline("resume", "--json", "--epochs", str(epochs), str(first.directory))
    assert ended.code == 0, ended.err
    assert json.loads((ended.directory / "counts.json").read_text()) == [epochs] * SAMPLES
    return ended


@pytest.mark.slow
@pytest.mark.parametrize("pace", ["sync", pytest.param("async", marks=pytest.mark.long)])
def test_resume_after_all_processes_are_killed(pace: str, runner: Runner) -> None:
    runner.write("counting.py", COUNTING_MODULE)
    running = runner.start_run(SCRIPT, "--pace", pace, "--checkpoint-every", "1s", args=["never", "0"])
    running.wait_for_output(" saved in ")
    workers = running.descendant_pids()
    descriptors = open_pids(workers)
    for pid in (running.pid, *workers):
        os.kill(pid, signal.SIGKILL)
    await_death(descriptors)
    killed = running.end()
    shown = runner.paceline("runs", "show")
    assert f"paceline resume {killed.directory.name}" in shown.out
    resumed(runner, killed, killed.metrics[-1]["epoch"] + 2)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("fails", "rank", "options"),
    [
        ("raises", -1, "--workers 2"),
        pytest.param("raises", 0, "--workers 1", marks=pytest.mark.long),
        pytest.param("raises", 1, "--workers 2 --restarts 0 --pace async", marks=pytest.mark.long),
        pytest.param("exits", 1, "--workers 2 --servers 1", marks=pytest.mark.long),
        ("dies", 1, "--workers 3 --restarts 0"),
        pytest.param("dies", 0, "--workers 2 --restarts 0 --pace async --servers 1", marks=pytest.mark.long),
    ],
)
def test_resume_after_worker_failure(fails: str, rank: int, options: str, runner: Runner) -> None:
    """The checkpoint is of the last step, although the regular ones would come after two hours."""
    runner.write("counting.py", COUNTING_MODULE)
    failed = runner.run(SCRIPT, "--checkpoint-every", "2h", *options.split(), args=[fails, str(rank)])
    assert failed.code == (5 if fails == "dies" else 1), failed.err
    assert f"next    paceline resume {failed.directory.name}" in failed.err
    ended = resumed(runner, failed, 3)
    assert "continues after step" in ended.err
