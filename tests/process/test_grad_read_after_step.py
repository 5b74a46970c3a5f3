"""After ``optimizer.step()``, ``p.grad`` is a worker's own gradient. The user is told if the script reads it there."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

SCRIPT = """
import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

kind = sys.argv[1]
model = torch.nn.Linear(3, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(TensorDataset(torch.randn(32, 3)), 4))
if kind == "another model":
    another = torch.nn.Linear(3, 2)
    another, its_optimizer = run.wrap(another, torch.optim.SGD(another.parameters(), lr=0.1))
for (x,) in loader:
    model(x).square().mean().backward()
    before = model.weight.grad.norm()
    optimizer.step()
    assert all(p.grad is not None for p in model.parameters())  # reads no values
    if kind == "another model":
        another(x).square().mean().backward()
        norm = another.weight.grad.norm()
        its_optimizer.step()
    if kind == "norm":
        norm = model.weight.grad.norm()
    if kind == "mean":
        norm = run.mean(model.weight.grad).norm()
    for p in model.parameters():
        if kind == "zero" and p.grad is not None:
            p.grad.detach_()
            p.grad.zero_()
        if kind == "none" and p.grad is not None:
            p.grad = None
    if kind in ("norm", "mean", "another model"):
        optimizer.zero_grad()
if kind == "pruning":
    importance = (model.weight * model.weight.grad).abs()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "is_warned"),
    [
        ("norm", True),
        ("pruning", True),
        ("mean", False),
        ("zero", False),
        ("none", False),
        ("another model", False),
    ],
)
def test_grad_read_after_step_warns(kind: str, is_warned: bool, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", "--check-first-step", "off", args=[kind])
    assert ended.code == 0
    warnings = [event["text"] for event in ended.events if event.get("kind") == "alarm"]
    assert ["reads gradients after optimizer.step()" in text for text in warnings] == [True] * is_warned
