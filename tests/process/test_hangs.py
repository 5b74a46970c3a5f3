"""Processes that do not get on: they are killed, and others take their places."""

from __future__ import annotations

import re

import pytest

from paceline.system.operating_system import PORTABLE_ENV_VAR
from tests.support.changed_torch import change_torch
from tests.support.processes.runner import Runner

# Worker 1 comes to a stop once in each epoch but the last, or stops the server.
STUCK = """
import json
import os
import signal
import sys
import threading
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

faults = sys.argv[1].split(",")


def first_time(how):
    try:
        os.close(os.open(how, os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return False
    return True


run = paceline.init()
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(TensorDataset(torch.randn(80, 4)), batch_size=4)
model, optimizer, loader = run.wrap(model, optimizer, loader)
for epoch, how in enumerate([*faults, ""]):
    for step, (x,) in enumerate(loader):
        optimizer.zero_grad()
        model(x).pow(2).mean().backward()
        if how and step == 4 and run.rank == 1 and first_time(how):
            if how == "stops":
                os.kill(os.getpid(), signal.SIGSTOP)
            if how == "hangs":
                threading.Event().wait()
            if how == "spins":
                while True:
                    pass
            if how == "server":
                processes = json.loads((run.directory / "run.json").read_text())["processes"]
                os.kill(next(p["pid"] for p in processes if p["role"] == "server"), signal.SIGSTOP)
        optimizer.step()
        if how == "evaluates" and step == 4 and run.rank == 1:
            until_s = time.process_time() + 3
            while time.process_time() < until_s:
                model(x)
print("the end")
"""


# On a busy machine, steps are slow, and the limit grows with them.
MESSAGES = {
    "spins": ("worker", r"has not finished a step for \d+ s while others wait for it"),
    "stops": ("worker", "has been stopped for 1."),
    "server": ("server", "has been stopped for 1."),
    "hangs": ("worker", r"has done nothing for \d+ s while others wait for it"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "options"),
    [
        ("spins,stops,server", "--pace sync --servers 1"),
        pytest.param("hangs", "--pace sync", marks=pytest.mark.long),
        pytest.param("spins,stops", "--pace bounded:1", marks=pytest.mark.long),
    ],
)
def test_hung_process_is_replaced(faults: str, options: str, runner: Runner) -> None:
    """One in each epoch."""
    ended = runner.run(STUCK, "--hang-timeout", "2", *options.split(), args=[faults])
    assert ended.code == 0, ended.err
    expected = [MESSAGES[fault] for fault in faults.split(",")]
    stuck, died = ([event for event in ended.events if event.get("kind") == kind] for kind in ("stuck", "died"))
    assert [event["role"] for event in stuck] == [event["role"] for event in died] == [role for role, _ in expected]
    for event, (_, message) in zip(stuck, expected, strict=True):
        assert re.search(message, event["text"])
    assert ended.log(1).splitlines()[-1] == "the end"


@pytest.mark.long
def test_worker_computing_between_steps_is_not_killed(runner: Runner) -> None:
    ended = runner.run(STUCK, "--hang-timeout", "1", args=["evaluates"])
    assert ended.code == 0, ended.err
    assert {"stuck", "died"}.isdisjoint(event.get("kind") for event in ended.events)


@pytest.mark.long
@pytest.mark.no_fork_server
def test_spawned_replacement_may_import_for_longer_than_hang_timeout(runner: Runner) -> None:
    """The second replacement is needed before a spare process is ready."""
    slow_import = "import time; [*iter(lambda: time.process_time() < 7, False)]"
    variables = {PORTABLE_ENV_VAR: "1", "PYTHONPATH": change_torch(runner.cwd, slow_import)}
    ended = runner.start_run(STUCK, "--hang-timeout", "2", args=["spins,stops"], **variables).end()
    assert (ended.code, ended.err.count("it is killed")) == (0, 2), ended.err
