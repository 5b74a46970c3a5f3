"""Settings and scripts for runs whose workers and parameter servers are on different hosts."""

from __future__ import annotations

import json

from paceline.network.job_key import new_job_key
from tests.support.hosts.namespaces import Host
from tests.support.hosts.scripts import COUNT, TRAIN
from tests.support.processes import standing
from tests.support.processes.kills import COUNTING
from tests.support.processes.runner import Ended, Runner, Running

MASTER_PORT = "29517"

# Without clipping, whose norm is of gradients that have crossed.
TRAINS = TRAIN.replace("nn.utils.clip_grad_norm_(model.parameters(), 1.0)", "pass")


def common(runner: Runner, hosts: tuple[Host, ...]) -> dict[str, str]:
    if not (runner.folder / "job.key").exists():
        new_job_key(runner.folder / "job.key")
    there = {"MASTER_ADDR": hosts[0].address, "MASTER_PORT": MASTER_PORT, "PACELINE_JOB_KEY_FILE": "job.key"}
    return there | {"PACELINE_SERVERS": "2", "PACELINE_SERVERS_APART": "1"}


def counts(ended: Ended) -> list[float]:
    return list(json.loads((ended.folder / "counts.json").read_text()))


def stand_once(runner: Runner) -> None:
    """A script that counts; worker 0 stands still in epoch 1, until place 1 is written to."""
    stands = "run.is_main and (epoch, steps) == (1, 1) and stand(1)"
    standing.prepare(runner, [1])
    runner.write("counting.py", COUNTING)
    script = COUNT.replace("mark(counts", f"{stands}\n        mark(counts")
    runner.write("count.py", f"from standing import stand\n{script}")


def both_sides(running: list[Running]) -> Ended:
    """How the coordinator ended; nobody else has ended otherwise."""
    others, coordinator = [one.end() for one in running[1:]], running[0].end()
    assert [coordinator.code, *(other.code for other in others)] == [0] * len(running), coordinator.err + others[0].err
    return coordinator
