"""Scripts that read batches before they train on them, or train on one several times.

Each gradient weighs as many samples as the batch has on which it was computed. The oracle is one process with the
batches of all workers in one; the last batches are of unequal size.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.core.epochs.epoch_tracker import EpochTracker
from paceline.paces import parse_pace
from tests.support.jobs.batch_readers import ahead, kept, skipping, train
from tests.support.jobs.driver import run_job

BATCH = 4


def prepared(loader: Any) -> Iterator[Any]:
    """Like timm's ``PrefetchLoader``: only the targets are still the tensors that the loader gave."""
    is_first = True
    for next_inputs, next_targets in loader:
        next_inputs = next_inputs.clone().sub_(0.5)
        if not is_first:
            yield inputs, targets  # noqa: F821
        is_first = False
        inputs, targets = next_inputs, next_targets
    yield inputs, targets


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("read", "workers", "samples", "elsewhere"),
    [
        (ahead(1), 1, 18, False),
        (ahead(1), 2, 36, False),
        (ahead(1), 2, 39, True),
        (ahead(2), 3, 50, False),
        (ahead(2), 2, 39, True),
        (ahead(3), 2, 22, False),  # the loader ends before the script trains
        (kept, 2, 11, False),  # worker 1 has one batch, worker 0 has two
        (kept, 3, 48, True),
        (kept, 2, 560, False),
        (prepared, 2, 39, False),
        (prepared, 3, 50, True),
    ],
)
def test_a_batch_that_was_read_ahead_counts_when_it_is_trained_on(
    read: Callable[[Any], Iterator[Any]], workers: int, samples: int, elsewhere: bool
) -> None:
    alone = train(None, read, samples, workers * BATCH)
    for result in run_job(lambda run: train(run, read, samples, BATCH), workers=workers, elsewhere=elsewhere):
        assert result == pytest.approx(alone, abs=1e-12)


@pytest.mark.parametrize("adds_up", ["in the loop", "behind the loop"])
def test_workers_that_read_ahead_add_up(adds_up: str) -> None:
    """Worker 0 has a batch more than worker 1."""
    alone = train(None, ahead(1), 36, 2 * BATCH)
    for result in run_job(lambda run: train(run, ahead(1), 36, BATCH, adds_up=adds_up)):
        assert result == pytest.approx(alone, abs=1e-12)


@pytest.mark.parametrize(("workers", "elsewhere"), [(2, False), (3, False), (2, True)])
def test_each_of_several_steps_on_a_batch_weighs_its_samples(workers: int, elsewhere: bool) -> None:
    alone = train(None, iter, 39, workers * BATCH, steps=3)
    for result in run_job(lambda run: train(run, iter, 39, BATCH, steps=3), workers=workers, elsewhere=elsewhere):
        assert result == pytest.approx(alone, abs=1e-12)


def test_a_skipped_batch_is_not_taken_for_one_that_is_held() -> None:
    """Both workers skip their first batch, so one process skips the first of the larger ones."""
    alone = train(None, skipping, 39, 2 * BATCH)
    for result in run_job(lambda run: train(run, skipping, 39, BATCH)):
        assert result == pytest.approx(alone, abs=1e-12)


@pytest.mark.parametrize("elsewhere", [False, True])
def test_a_worker_that_is_replaced_has_not_trained_on_what_it_has_read_ahead(
    elsewhere: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With each push goes how many batches another process can skip."""
    skips, where = defaultdict[int, list[int]](list), EpochTracker.position

    def told(self: Any) -> tuple[int, int]:
        place = where(self)
        skips[self._rank].append(place[1])
        return place

    monkeypatch.setattr(EpochTracker, "position", told)

    def body(run: Any) -> None:
        net: Any = nn.Linear(1, 1)
        optimizer: Any = optim.SGD(net.parameters(), lr=0.1)
        net, optimizer, loader = run.wrap(net, optimizer, DataLoader(TensorDataset(torch.ones(10, 1))))
        for (x,) in ahead(2)(loader):
            net(x).sum().backward()
            optimizer.step()

    run_job(body, elsewhere=elsewhere)
    assert skips == {rank: [1, 2, 3, 4, 5] for rank in range(2)}


@pytest.mark.parametrize("pace", ["async", "bounded:2", "quorum:1", "local:2"])
@pytest.mark.parametrize("read", [ahead(1), kept])
def test_reading_ahead_ends_at_every_pace(pace: str, read: Callable[[Any], Iterator[Any]]) -> None:
    results = run_job(lambda run: train(run, read, 39, BATCH), pace=parse_pace(pace), epochs=2)
    assert all(value == value for result in results for value in result)
