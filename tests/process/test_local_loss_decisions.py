"""Scripts whose workers decide by losses of their own are told so."""

from __future__ import annotations

import pytest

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
        pytest.param("plateau", "different settings after epoch 3: lr", marks=pytest.mark.replicas_may_differ),
        pytest.param("plateau of mean", None, marks=pytest.mark.long),
        pytest.param("two schedulers", None, marks=pytest.mark.long),
    ],
)
def test_decisions_on_local_loss_warn(kind: str, expected: str | None, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", args=[kind])
    assert ended.code == 0
    warnings = [event["text"] for event in ended.events if event.get("kind") == "alarm"]
    assert [expected is not None and expected in text for text in warnings] == [True] * (expected is not None)
