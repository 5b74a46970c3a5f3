"""A stop waits for a worker on another host while that worker computes or sends, and not while it does nothing."""

from __future__ import annotations

import signal

import pytest

from tests.support.hosts.namespaces import Host
from tests.support.hosts.two_ranks import start
from tests.support.processes.runner import Runner

pytestmark = pytest.mark.timeout(300)

# Worker 1 has 8 MB of its own for the checkpoint, and pauses after step 3.
TRAIN = """
import os, threading, torch, paceline
model = torch.nn.Linear(2, 1)
run = paceline.init()
model, optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), 0.01))
kept = run.keep(table=torch.ones(2_000_000))
for step in range(10**9):
    if step == 3 and run.rank == 1:
        os.write(2, b"pausing")
        {pause}
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
"""


@pytest.mark.long
def test_stop_waits_for_remote_computing_and_transfer(runner: Runner, hosts: tuple[Host, Host]) -> None:
    runner.write("train.py", TRAIN.format(pause="while not os.path.exists('computed'): pass"))
    first, second = start(runner, hosts, "train.py")
    second.wait_for_output("pausing")
    first.signal(signal.SIGINT)
    first.wait_for_output("worker 1 to finish computing")
    hosts[1].slow("500kbit")
    (runner.cwd / "computed").touch()
    first.wait_for_output("waiting for the data of worker 1 to cross the network")
    hosts[1].slow("1gbit")
    second.end()
    ended = first.end()
    assert ended.summary["status"] == "interrupted"
    assert list(ended.directory.glob("checkpoints/step-*/worker-1.safetensors")), ended.err


@pytest.mark.long
def test_stop_ends_idle_remote_worker(runner: Runner, hosts: tuple[Host, Host]) -> None:
    runner.write("train.py", TRAIN.format(pause="threading.Event().wait()"))
    first, second = start(runner, hosts, "train.py")
    second.wait_for_output("pausing")
    first.signal(signal.SIGINT)
    second.end()
    ended = first.end()
    assert "and have made no progress for" in ended.out + ended.err
