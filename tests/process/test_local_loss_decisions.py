"""Workers that decide by losses of their own come to one decision, or the run ends or warns."""

from __future__ import annotations

import pytest

from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner

SCRIPT = """
import random
import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

kind = sys.argv[1]
x, sides = torch.randn(32, 3), torch.tensor([1.0, -1.0]).repeat_interleave(4).repeat(4)
model = torch.nn.Linear(3, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(TensorDataset(x, sides), 4))
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
other_scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
before = torch.ones(2)
choice = random.Random(2 - run.is_main)  # before the third epoch, worker 0 draws numbers below 0.5, worker 1 above
for epoch in range(3):
    total = torch.zeros(2)
    for x, side in loader:
        losses = (model(x) - x[:, :2]).square().mean(0)
        weights = before.softmax(0) if kind in ("own", "mean", "extra pass") else torch.ones(2)
        if kind == "random" and choice.random() < 0.5:
            weights = torch.tensor([2.0, 0.0])
        (weights * losses).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        total += losses.detach()
    before = run.mean(total) if kind == "mean" else total
    if kind == "extra pass":  # an evaluation with neither model.eval() nor torch.no_grad()
        run.sum(sum(model(x).sum().item() for x, _ in loader))
    if "plateau" in kind:
        loss = epoch * side[0].item()  # rises on one worker, and falls on the other
        scheduler.step(run.mean(loss) if kind == "plateau of mean" else loss)
    if kind == "two schedulers":
        for one, loss in ((other_scheduler, -epoch), (scheduler, epoch)):
            one.step(float(loss))
"""


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        pytest.param("none", None, marks=pytest.mark.long),
        ("own", "compute different gradients from the same samples"),
        ("extra pass", "compute different gradients from the same samples"),
        ("mean", None),
        pytest.param("random", None, marks=pytest.mark.long),
        ("plateau", None),
        pytest.param("plateau of mean", None, marks=pytest.mark.long),
        pytest.param("two schedulers", None, marks=pytest.mark.long),
    ],
)
def test_decisions_on_local_loss_warn(kind: str, expected: str | None, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", args=[kind])
    assert ended.code == 0
    warnings = [event["text"] for event in ended.events if event.get("kind") == "alarm"]
    assert [expected is not None and expected in text for text in warnings] == [True] * (expected is not None)


DECIDES = """
import os, sys
import torch
from torch.utils.data import DataLoader
import paceline

run = paceline.init()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(torch.randn(8, 1), 2))
for epoch in range(10**9):
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    is_own = epoch == 1 and not os.path.exists("mended")
    if "rate" in sys.argv and is_own:
        optimizer.param_groups[0]["lr"] /= 1 + run.rank
    if "load" in sys.argv and is_own:
        model.load_state_dict({name: value + run.rank for name, value in model.state_dict().items()})
    if "stop" in sys.argv and is_own and run.rank:
        break
    if run.finished:
        break
print("rate", optimizer.param_groups[0]["lr"])
"""


@pytest.mark.slow
@pytest.mark.replicas_may_differ
@pytest.mark.parametrize(
    ("kind", "error"),
    [
        ("rate", "workers 0 and 1 have different settings after"),
        pytest.param("load", "workers 0 and 1 load different weights into the model", marks=pytest.mark.long),
        pytest.param("stop", "worker 1 stopped after epoch 2, and worker 0 trains on", marks=pytest.mark.long),
    ],
)
def test_own_decision_ends_run_with_checkpoint_that_resumes(kind: str, error: str, runner: Runner) -> None:
    ended = runner.run(DECIDES, args=[kind])
    assert (ended.code, error in ended.error, "warning" in ended.err) == (3, True, False), ended.err
    runner.write("mended", "")
    resumed = resume_run(runner, ended, "--steps", str(ended.summary["steps"] + 8))
    assert (resumed.code, "replicas differ" in resumed.err) == (0, False), resumed.err
    assert [resumed.log(rank).splitlines()[-1] for rank in range(2)] == ["rate 0.1"] * 2
