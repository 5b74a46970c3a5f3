"""Losses that are NaN although the gradients are finite: one is let pass, a whole epoch of them ends the run."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import Diverged
from paceline.paces import parse_pace
from paceline.run.session import Run
from tests.support.jobs.driver import run_job

STEPS = 20  # of each worker in an epoch


def body(is_bad: Callable[[int], bool], *, first: bool = False) -> Callable[[Run], int]:
    """Trains 4 epochs, and returns the number of steps. ``is_bad(step)`` says which losses are NaN. ``first``: the
    script logs each loss before the optimizer's step."""

    def train(run: Run) -> int:
        model = nn.Linear(3, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        loader = DataLoader(TensorDataset(torch.ones(STEPS * run.num_workers, 3)), batch_size=1)
        model, optimizer, loader = run.wrap(model, optimizer, loader)
        step = 0
        for _ in range(4):
            for (x,) in loader:
                step += 1
                optimizer.zero_grad()
                model(x).pow(2).mean().backward()
                loss = math.nan if is_bad(step) else 1.0
                if first:
                    run.log(loss=loss)
                optimizer.step()
                if not first:
                    run.log(loss=loss)
        return step

    return train


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(("pace", "first"), [("sync", False), ("sync", True), ("async", False), ("local:2", True)])
def test_run_ends_after_epoch_without_finite_loss(pace: str, first: bool) -> None:
    options = {"assign": "round_robin"} if pace == "async" else {}
    with pytest.raises(Diverged) as caught:
        run_job(body(lambda step: step >= 8, first=first), pace=parse_pace(pace), **options)
    assert "since then the loss is NaN or infinite" in caught.value.what
    if pace == "sync":
        assert "at step 8:" in caught.value.what


@pytest.mark.slow
def test_nan_running_mean_does_not_end_run() -> None:
    assert run_job(body(lambda step: step % STEPS > 2)) == [4 * STEPS] * 2
