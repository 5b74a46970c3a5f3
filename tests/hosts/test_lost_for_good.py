"""A machine is lost and does not come back: the others save a checkpoint before the run ends."""

from __future__ import annotations

import os
import signal

import pytest

from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.network.job_key import new_job_key
from tests.support.hosts.namespaces import Host
from tests.support.processes.kills import COUNTING, FOREVER
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.timeout(400), pytest.mark.long]


@pytest.mark.parametrize("pace", ["sync", "async"])
def test_a_run_that_loses_a_machine_leaves_a_checkpoint(runner: Runner, hosts: tuple[Host, Host], pace: str) -> None:
    new_job_key(runner.folder / "job.key")
    runner.write("counting.py", COUNTING)
    runner.write("forever.py", FOREVER)
    settings = {"PACELINE_JOB_KEY_FILE": "job.key", "PACELINE_CHECKPOINT_EVERY": "2h", "PACELINE_PACE": pace}
    settings["PACELINE_RECONNECT_TIMEOUT"] = "3"
    common = ["-m", "torch.distributed.run", "--nnodes", "2", "--nproc-per-node", "1", "--master-port", "29519"]
    first, second = (
        runner.start_in(
            host.inside, *common, "--node-rank", str(node), "--master-addr", hosts[0].address, "forever.py", **settings
        )
        for node, host in enumerate(hosts)
    )
    first.until("it trains")
    for pid in (second.pid, *second.others()):
        os.kill(pid, signal.SIGKILL)
    second.end()
    ended = first.end()
    assert ended.code != 0
    (run,) = (runner.folder / "runs").iterdir()
    loaded = Checkpoints(run).load()
    assert loaded.step > 0
    assert f"PACELINE_RESUME={run.name} torchrun" in ended.out + ended.err
