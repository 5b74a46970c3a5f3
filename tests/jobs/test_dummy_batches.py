"""A dummy batch in an evaluation does not affect the training loop around it."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from tests.support.jobs.driver import local_runtime, run_job

X = torch.randn(16, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(1))


def train(run: Any, evaluates: str, has_evaluated: threading.Event | None = None) -> torch.Tensor:
    """Trains one epoch, and evaluates once within it, in training mode. A leaving worker has no shard of the
    evaluation, so it gets a dummy batch. With ``has_evaluated``, it begins only when the other worker has finished."""
    model = nn.Linear(3, 1, bias=False).double()
    nn.init.zeros_(model.weight)
    optimizer = optim.SGD(model.parameters(), lr=0.1)
    loader = DataLoader(TensorDataset(X), batch_size=2)
    validation = DataLoader(TensorDataset(X), batch_size=4)
    model, optimizer, loader, validation = run.wrap(model, optimizer, loader, validation)

    def evaluate_if_due(number: int, place: str) -> None:
        if (number, place) == (1, evaluates):
            if has_evaluated and run.rank == 1:
                has_evaluated.wait()
            for (x,) in validation:
                model(x)
            if has_evaluated:
                has_evaluated.set()

    with suppress(SystemExit):
        for number, (x,) in enumerate(loader):
            if run.rank == number == 1:
                local_runtime(run).context.run_state.leaving[run.rank] = 1  # as the launcher does
            evaluate_if_due(number, "before backward")
            (model(x) - x.sum(1, keepdim=True)).pow(2).mean().backward()
            evaluate_if_due(number, "before the step")
            optimizer.step()
            optimizer.zero_grad()
            evaluate_if_due(number, "after the step")
    return model.weight.detach().clone()


@pytest.mark.parametrize("evaluates", ["before backward", "before the step", "after the step"])
def test_inner_evaluation_does_not_skip_step_of_leaving_worker(evaluates: str) -> None:
    expected, _ = run_job(lambda run: train(run, "never"))
    weight, _ = run_job(lambda run: train(run, evaluates))
    torch.testing.assert_close(weight, expected, rtol=0, atol=1e-12)


def test_late_worker_divides_first_evaluation_as_early_worker_did() -> None:
    expected, _ = run_job(lambda run: train(run, "never"))
    has_evaluated = threading.Event()
    weight, _ = run_job(lambda run: train(run, "after the step", has_evaluated))
    torch.testing.assert_close(weight, expected, rtol=0, atol=1e-12)
