"""Claims about what a run does to other machines, and what it shows while it loses them."""

from __future__ import annotations

import os
import shutil
import tempfile
from importlib.util import find_spec
from itertools import groupby
from pathlib import Path

import pytest

from paceline.config import Job
from paceline.events import Epoch, Metric, read_records
from paceline.protocol.run_progress import RunProgress
from tests.support.hosts.machines import COUNTING_SCRIPT, SAMPLES, start_machines
from tests.support.hosts.namespaces import unavailable_reason
from tests.support.hosts.ssh_server import SERVER
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.timeout(600), pytest.mark.long]
needs_ssh = pytest.mark.skipif(SERVER is None or not shutil.which("ssh"), reason="sshd is not installed")


@pytest.fixture(autouse=True)
def namespaces() -> None:
    if why := unavailable_reason():
        pytest.skip(why)


@needs_ssh
def test_clean_keeps_run_after_takeover_and_deletes_finished_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    with start_machines(3, tmp_path) as machines:
        for disk in machines.disks[:2]:  # the third machine has another script, and so gets a copy
            script = COUNTING_SCRIPT.replace("sums = []", "sums = []; assert torch.get_num_threads() == 1")
            (disk / "train.py").write_text(script)
        machines.run()
        machines.lose(0)
        machines.await_coordinator(1)
        machines.await_steps(2)
        machines.hosts[0].plug()
        clean = ("clean", "--yes", "--older-than", "0")
        assert "Nothing to delete" in machines.paceline(0, *clean).end().out
        machines.paceline(0, "attach").wait_for_output("waiting for")
        machines.await_coordinator(1, 0)
        machines.finish()
        assert list(machines.caches[2].glob("paceline/*"))
        ended = machines.paceline(0, *clean).end()
        assert ended.code == 0, ended.err
        assert [*tmp_path.glob("host-*/disk/runs/*"), *tmp_path.glob("host-*/home/cache/paceline/*")] == [], ended.out
        assert all((disk / "train.py").exists() for disk in machines.disks)


@needs_ssh
def test_bar_follows_samples_while_machine_is_lost_and_returns(tmp_path: Path) -> None:
    with start_machines(3, tmp_path) as machines:
        machines.run()
        machines.lose(2)
        machines.wait(lambda: "is lost" in machines.events(0), "the loss")
        machines.await_steps(0, count=150)
        machines.hosts[2].plug()
        machines.await_steps(2)
        machines.finish()
    (run,) = machines.disks[0].glob("runs/*")
    epochs = {record.epoch: record for record in read_records(run / "events.jsonl", Epoch)}
    progress = RunProgress(Job("train"))
    for epoch, metrics in groupby(read_records(run / "metrics.jsonl", Metric), lambda metric: metric.epoch):
        progress.reset_epoch_progress(epochs[epoch])
        samples = 0
        for metric in metrics:
            progress.add_metric(metric)
            samples += metric.samples
            assert progress.compute_progress_line_data().fraction_done == pytest.approx(samples / SAMPLES, abs=0.03)


@pytest.mark.skipif(find_spec("ray") is None, reason="Ray is not installed")
def test_own_ray_cluster_lacks_process_that_asks_metadata_addresses(runner: Runner) -> None:
    runner.write("train.py", "import paceline\npaceline.init()\n")
    without_routes = ("unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")
    unset = ("env", "-u", "RAY_USAGE_STATS_ENABLED", "-u", "RAY_ADDRESS")
    with tempfile.TemporaryDirectory(dir="/tmp") as home:  # the paths of Ray's sockets must be short
        command = ("-m", "paceline", "run", "--engine", "ray", "--workers", "1", "train.py")
        ended = runner.start_in((*without_routes, *unset), *command, HOME=home, RAY_TMPDIR=home).end()
        assert ended.code == 0, ended.err
        logs = os.listdir(f"{home}/ray/session_latest/logs")
    assert "gcs_server.out" in logs
    assert "dashboard.log" not in logs
