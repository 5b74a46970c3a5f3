"""Runs whose the coordinator is lost, started by torchrun on two hosts: they go on from their newest checkpoint by
themselves."""

from __future__ import annotations

import json
import os
import re
import signal

import pytest

from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.network.job_key import new_job_key
from tests.support.hosts.namespaces import Host
from tests.support.hosts.scripts import COUNT, counts
from tests.support.hosts.torchrun_command import torchrun
from tests.support.processes import standing
from tests.support.processes.kills import COUNTING
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.timeout(400), pytest.mark.long]


@pytest.mark.parametrize("rendezvous", ["static", "c10d"])
def test_a_run_whose_coordinator_is_killed_goes_on_from_its_checkpoint(
    runner: Runner, hosts: tuple[Host, Host], rendezvous: str
) -> None:
    """Worker 1 has died before, so torchrun has restarted the two hosts differently often."""
    new_job_key(runner.folder / "job.key")
    standing.prepare(runner, [1])
    runner.write("counting.py", COUNTING)
    stands = "run.is_main and (epoch, steps) == (2, 4) and stand(1)"
    script = COUNT.replace("mark(counts", f"{stands}\n        mark(counts")
    runner.write("count.py", f"from standing import stand\n{script}")
    settings = {"PACELINE_JOB_KEY_FILE": "job.key", "PACELINE_RESUME": "last", "PACELINE_CHECKPOINT_EVERY": "5"}
    first, second = (
        runner.start_in(host.inside, *torchrun(rendezvous, node, hosts), "count.py", "die", **settings)
        for node, host in enumerate(hosts)
    )
    first.until("stands at 1.")
    (run,) = (runner.folder / "runs").iterdir()
    with runner.follow(run / "events.jsonl") as events:
        events.until("checkpoint of step 20 saved")
    newest = Checkpoints(run).load().step
    processes = json.loads((run / "run.json").read_text())["processes"]
    os.kill(next(process["pid"] for process in processes if process["role"] == "front"), signal.SIGKILL)
    theirs, ended = second.end(), first.end()
    assert (ended.code, theirs.code) == (0, 0), ended.err + theirs.err
    assert "worker 1 is lost" in ended.out
    # After step 20, or later if worker 0 has trained without worker 1 for some steps.
    assert int(re.findall(r"continues after step (\d+)", ended.out)[-1]) >= newest >= 20
    assert counts(ended) == [3.0] * 64
