"""What a script prints in epochs that train nothing is left out; all else is shown."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

SCRIPT = """
import torch
from torch.utils.data import DataLoader

import paceline

weight = torch.nn.Parameter(torch.ones(()))
optimizer, loader = paceline.init().wrap(torch.optim.SGD([weight], lr=0.1), DataLoader(torch.ones(8), 2))


def train():
    for batch in loader:
        (weight * batch).mean().backward()
        optimizer.step()


for epoch in range(4):
    train()
    print("epoch", epoch)
for name in ("first", "second"):
    with torch.no_grad():
        for batch in loader:
            pass
    print(name, "evaluation")
"""


@pytest.mark.slow
def test_epochs_after_end_print_nothing(runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "1", "--epochs", "2")
    assert ended.code == 0, ended.err
    printed = [line for line in ended.log(0).splitlines() if not line.startswith("paceline:")]
    assert printed == ["epoch 0", "epoch 1", "first evaluation", "second evaluation"]
    assert "remaining epochs is left out" in ended.err


FOLDS = """
import torch
from torch.utils.data import DataLoader

import paceline

run = paceline.init()
for fold in range(2):
    weight = torch.nn.Parameter(torch.ones(()))
    optimizer, loader = run.wrap(torch.optim.SGD([weight], lr=0.1), DataLoader(torch.arange(8.0), 2))
    for epoch in range(2):
        for batch in loader:
            optimizer.zero_grad()
            (weight * batch).mean().backward()
            optimizer.step()
"""


@pytest.mark.slow
def test_training_loop_after_end_is_no_evaluation(runner: Runner) -> None:
    ended = runner.run(FOLDS, "--workers", "2", "--epochs", "1")
    assert ended.code == 0, ended.err
    assert "warning" not in ended.err
