"""What is stepped with every batch is right in a joining worker too, though its script has run a batch an epoch."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

# Each worker has 30 batches. A joining worker has the other worker's count, and its own schedule.
SCRIPT = """
import os
import signal
import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline


class Count:
    def __init__(self):
        self.steps = 0

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


def rate(step):
    return 1.0 / (1 + step)


run = paceline.init()
weight = torch.nn.Parameter(torch.zeros((), dtype=torch.float64))
optimizer = torch.optim.SGD([weight], lr=1.0)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
count = Count()
run.keep(count)
loader = DataLoader(TensorDataset(torch.ones(60)), batch_size=3)
optimizer, scheduler, loader = run.wrap(optimizer, scheduler, loader)
first = True
for epoch in range(3):
    for batch, (x,) in enumerate(loader):
        if run.rank == int(sys.argv[1]) and epoch == 1 and count.steps >= 14 and first:
            try:
                os.close(os.open("died", os.O_CREAT | os.O_EXCL))
                os.kill(os.getpid(), signal.SIGKILL)
            except FileExistsError:
                first = False
        (weight * x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        count.steps += 1
print(f"worker {run.rank} of {run.step} steps has counted {count.steps}, scheduler {scheduler.last_epoch}")
"""


@pytest.mark.long
@pytest.mark.parametrize("servers", ["0", "1"])
def test_worker_0_replacement_continues_from_same_state(servers: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--servers", servers, args=["0"])
    assert ended.code == 0, ended.err + ended.log(0)
    assert (ended.cwd / "died").exists()
    steps = ended.summary["steps"]
    # Rounds that the joining worker missed were the other's alone, and at the end of the epoch its own.
    assert steps >= 30
    last = ended.log(0).splitlines()[-1]
    assert last == f"worker 0 of {steps} steps has counted {steps}, scheduler 30"


@pytest.mark.slow
@pytest.mark.parametrize(
    "pace", ["local:2", *(pytest.param(pace, marks=pytest.mark.long) for pace in ("quorum:1", "async", "bounded:1"))]
)
def test_joining_worker_copies_peer_state_at_every_pace(pace: str, runner: Runner) -> None:
    # With leases, worker 0 may take so many batches that worker 1 never reaches the step in which it kills itself.
    options = ["--assign", "round_robin"] if pace == "async" else []
    ended = runner.run(SCRIPT, "--pace", pace, *options, args=["1"])
    assert ended.code == 0, ended.err + ended.log(1)
    assert (ended.cwd / "died").exists()
    words = ended.log(1).splitlines()[-1].split()
    # dummy batches alone would have left it with as many as there are batches after its death, and one more.
    assert int(words[7].rstrip(",")) > 14
    assert int(words[9]) >= 30  # more at quorum:K, where batches come again whose gradients were too late


# Every worker uses the first parameter, and the one that replaces worker 1 the second one.
IN_TURN = """
import os
import signal

import torch

import paceline

run = paceline.init()
first, second = (torch.nn.Parameter(torch.zeros((), dtype=torch.float64)) for _ in range(2))
optimizer = run.wrap(torch.optim.SGD([first, second], lr=1.0))
has_died = os.path.exists("died")
before, steps = None, 0
while second.item() <= 3:
    optimizer.zero_grad()
    (second if run.rank == 1 and has_died else first).neg().backward()
    optimizer.step()
    now = first.item() + second.item()
    assert before in (None, now - 1), (before, now)
    before, steps = now, steps + 1
    if run.rank == 1 and not has_died and steps == 3:
        open("died", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
def test_replacement_does_not_push_dead_workers_gradient(runner: Runner) -> None:
    """All gradients are -1, so each step adds 1 to the sum of the parameters, whoever takes part in it."""
    ended = runner.run(IN_TURN, "--workers", "2", "--save-variables", "0")  # no step is replayed
    assert ended.code == 0, ended.err + ended.log(1)
    assert (ended.cwd / "died").exists()


# The rate is halved between the epochs, by a scheduler and by a kept object that no replay can restore. Worker 0 dies
# after that, and worker 1 comes to it only when the replacement has asked for its state.
BETWEEN_EPOCHS = """
import os
import signal
import sys

import torch
from torch.utils.data import DataLoader

import paceline
from paceline.protocol.join_rules import workers_awaiting_script_state


class Halving:
    def __init__(self):
        self.factor = 1.0

    def state_dict(self):
        return {"factor": self.factor}

    def load_state_dict(self, state):
        self.factor = state["factor"]


run = paceline.init()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
loader, tests = DataLoader(torch.rand(8, 1)), DataLoader(torch.rand(4, 1))
model, optimizer, loader, tests = run.wrap(model, optimizer, loader, tests)
halving = Halving()
run.keep(halving)
for epoch in range(3):
    for x in loader:
        assert optimizer.param_groups[0]["lr"] == halving.factor == 0.5**epoch
        model(x).mean().backward()
        optimizer.step()
    if (epoch, run.rank) == (0, 1):
        while not workers_awaiting_script_state(run.worker.runtime.context.run_state):
            os.sched_yield()
        with torch.no_grad():
            for index, _ in enumerate(tests):  # between these batches, it could answer
                if index:
                    break
    halving.factor /= 2
    optimizer.param_groups[0]["lr"] /= 2
    if (epoch, run.rank) == (0, 0) and not os.path.exists("died"):
        open("died", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
print("factor", halving.factor, "rate", optimizer.param_groups[0]["lr"])
"""


@pytest.mark.slow
def test_replacement_gets_state_from_after_code_between_epochs(runner: Runner) -> None:
    ended = runner.run(BETWEEN_EPOCHS, "--check-first-step", "off")
    assert ended.code == 0, ended.err + ended.log(0)
    assert [ended.log(rank).splitlines()[-1] for rank in (0, 1)] == ["factor 0.125 rate 0.125"] * 2
    assert "warning" not in ended.err


# Worker 1 leaves each epoch by ``break``. The replacement of worker 0 starts only when it has done so.
PEER_HAS_LEFT = """
import os
import signal

import torch
from torch.utils.data import DataLoader

import paceline

while os.path.exists("died") and not os.path.exists("left"):
    os.sched_yield()
run = paceline.init()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(torch.rand(20, 1)))
run.keep(torch.nn.BatchNorm1d(1))
for epoch in range(3):
    optimizer.param_groups[0]["lr"] = 0.5**epoch
    for index, x in enumerate(loader):
        if (epoch, index, run.rank) == (1, 1, 0) and not os.path.exists("died"):
            open("died", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        assert optimizer.param_groups[0]["lr"] == 0.5**epoch
        model(x).mean().backward()
        optimizer.step()
        if index == 3:
            break
    if (epoch, run.rank) == (1, 1):
        open("left", "w").close()
"""


@pytest.mark.slow
def test_replacement_warns_if_peer_has_left_epoch(runner: Runner) -> None:
    ended = runner.run(PEER_HAS_LEFT, "--check-first-step", "off")
    assert ended.code == 0, ended.err + ended.log(0)
    assert ended.err.count("a restarted worker lacks this epoch's state of the BatchNorm1d") == 1
