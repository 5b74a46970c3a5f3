"""With ``split_batches``, n workers take the steps of one process, on the script's own batches."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import ConfigError
from tests.support.jobs.driver import run_job

SAMPLES, BATCH = 50, 12
DATA = TensorDataset(*torch.randn(2, SAMPLES, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64))

MODEL = nn.Linear(3, 3).double()

LOADERS: dict[str, Callable[[], Any]] = {
    "plain": lambda: DataLoader(DATA, BATCH),
    "shuffled": lambda: DataLoader(DATA, BATCH, shuffle=True),
    "drop_last": lambda: DataLoader(DATA, BATCH, drop_last=True),
    "batch sampler": lambda: DataLoader(DATA, batch_sampler=[[4, 3, 2, 1, 9], [*range(10, 30)], [7, 8]]),
    "list": lambda: [DATA[start : start + BATCH] for start in range(0, SAMPLES, BATCH)],
}


def train(run: Any, loader: Any) -> tuple[list[float], int, int]:
    """Returns the trained weights, and the number of batches that ``len(loader)`` promises and that there are."""
    model = copy.deepcopy(MODEL)
    optimizer = optim.Adam(model.parameters(), 0.01)
    model, optimizer, loader = run.wrap(model, optimizer, loader)
    promised, batches = len(loader), 0
    for _ in range(2):
        for x, y in loader:
            optimizer.zero_grad()
            (model(x) - y).square().mean().backward()
            optimizer.step()
            batches += 1
    return model.weight.flatten().tolist(), 2 * promised, batches


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("kind", LOADERS)
def test_steps_and_weights_match_single_process(kind: str) -> None:
    ((weights, promised, batches),) = run_job(lambda run: train(run, LOADERS[kind]()), workers=1)
    assert batches == promised == 2 * len(LOADERS[kind]())
    for workers in (2, 3):
        for found in run_job(lambda run: train(run, LOADERS[kind]()), workers=workers, split_batches=True):
            assert found[0] == pytest.approx(weights, abs=1e-12)
            assert found[1:] == (promised, batches)


def test_batch_with_fewer_samples_than_workers_is_rejected() -> None:
    with pytest.raises(ConfigError, match="a batch of 2 cannot be divided among 3 workers"):
        run_job(lambda run: train(run, DataLoader(DATA, 2)), workers=3, split_batches=True)


@pytest.mark.slow
def test_workers_take_turns_in_evaluation_with_batches_of_one() -> None:
    def body(run: Any) -> float:
        train(run, DataLoader(DATA, 4))
        return run.sum(sum(len(x) for x, _ in run.wrap(DataLoader(DATA, 1))))

    assert run_job(body, workers=2, split_batches=True) == [len(DATA)] * 2


def test_evaluation_counts_no_dummy_sample() -> None:
    def body(run: Any) -> float:
        loader = run.wrap(DataLoader(DATA, 7))  # the last batch has one sample
        with torch.no_grad():
            return run.sum(sum(len(x) for x, _ in loader))

    assert run_job(body, workers=2, split_batches=True) == [len(DATA)] * 2
