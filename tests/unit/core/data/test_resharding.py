"""Who shares an epoch and is given up leaves its rest to the others: each sample once, whoever is lost, when."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler, TensorDataset

from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.data_shard import DataShard
from paceline.core.data.loader_wrapper import make_sharder as sharder_of
from paceline.protocol.sharding import ALL_BATCHES, ShardAssignment, ShardingHistory
from tests.support.loader_epochs import EpochRecorder, numbers

ASSIGNMENTS = ["round_robin", "hash", "random", "block"]
SAMPLES = st.integers(0, 60)
Batches = list[list[int]]


class Stream(IterableDataset[torch.Tensor]):
    def __init__(self, samples: int) -> None:
        self._samples = samples

    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(torch.arange(self._samples))


def data(samples: int) -> TensorDataset:
    return TensorDataset(torch.arange(samples))


LOADERS: dict[str, Any] = {
    "in order": lambda n: DataLoader(data(n), batch_size=4),
    "shuffled": lambda n: DataLoader(data(n), batch_size=4, shuffle=True) if n else DataLoader(data(n), batch_size=4),
    "sampler": lambda n: DataLoader(data(n), batch_size=4, sampler=[*range(1, n, 2), *range(0, n, 2)]),
    "batch sampler": lambda n: DataLoader(
        data(n),
        batch_sampler=BatchSampler(RandomSampler(range(n), generator=torch.Generator().manual_seed(3)), 4, False)
        if n
        else [],
    ),
    "stream": lambda n: DataLoader(Stream(n), batch_size=4),
    "list": lambda n: [torch.arange(i, min(i + 4, n)) for i in range(0, n, 4)],
    "no length": lambda n: Reiterable(n),
}


class Reiterable:
    """An iterable without a length, which can be read more than once."""

    def __init__(self, samples: int) -> None:
        self._samples = samples

    def __iter__(self) -> Iterator[torch.Tensor]:
        return (torch.arange(i, min(i + 4, self._samples)) for i in range(0, self._samples, 4))


class FixedShardTracker(EpochRecorder):
    """The passes of a worker that has this part."""

    def __init__(self, sharding: ShardAssignment) -> None:
        super().__init__()
        self._sharding = sharding

    def shard_assignment(self, loader: int) -> ShardAssignment:  # type: ignore[override]
        return self._sharding


def shard_batches(
    make: Any, samples: int, assign: str, sharding: ShardAssignment, trained: tuple[TrainedBatches, ...] = ()
) -> Batches:
    """The batches of a worker's part."""
    part = DataShard(0, 1, assign, 5, (trained,))
    loader = sharder_of(make(samples), 0, part, FixedShardTracker(sharding), None)
    batches = [numbers(batch) for batch, _ in loader.iter_shard(None)]
    with suppress(TypeError):  # a stream has no length
        assert loader.exact_num_batches() == len(batches)
    return batches


@pytest.mark.slow
@pytest.mark.sampled
@settings(max_examples=25, deadline=None)
@pytest.mark.parametrize("assign", ASSIGNMENTS)
@pytest.mark.parametrize("kind", LOADERS)
@given(SAMPLES, st.integers(1, 5), st.data())
def test_each_sample_counts_once_after_any_worker_loss(
    kind: str, assign: str, samples: int, workers: int, draw: st.DataObject
) -> None:
    """In every deal some are lost, each after a few batches of its part; the last worker reads on to the end."""
    make, outs, counted = LOADERS[kind], dict[int, tuple[int, int]](), list[int]()
    shard_owners = tuple(draw.draw(st.permutations(range(9)))[:workers])
    shard_owners = tuple(sorted(shard_owners))
    for number in itertools.count():
        history = ShardingHistory(0, number, shard_owners, outs)
        here = history.owners_in_sharding(number)
        parts = {
            worker: shard_batches(make, samples, assign, history.shard_assignment(worker, number)) for worker in here
        }
        lost = draw.draw(st.sets(st.sampled_from(here), max_size=len(here) - 1))
        done = {worker: draw.draw(st.integers(0, len(parts[worker]) + 1)) for worker in sorted(lost)}
        for worker in here:
            counted += itertools.chain(*parts[worker][: done.get(worker, ALL_BATCHES)])
        outs |= {worker: (number, done[worker]) for worker in lost}
        if not lost:
            break
    assert sorted(counted) == list(range(samples))


@pytest.mark.slow
@pytest.mark.parametrize("assign", ASSIGNMENTS)
@pytest.mark.parametrize("kind", LOADERS)
def test_remaining_samples_are_spread_over_all_survivors(kind: str, assign: str) -> None:
    """Also where workers share by the remainder of a number that told whose it was before."""
    history = ShardingHistory(0, 1, (0, 1, 2, 3), {1: (0, 0), 3: (0, 0)})
    parts = [shard_batches(LOADERS[kind], 640, assign, history.shard_assignment(worker, 1)) for worker in (0, 2)]
    sizes = [sum(map(len, batches)) for batches in parts]
    assert 200 < sum(sizes) < 440
    assert min(sizes) > 80


@pytest.mark.slow
@pytest.mark.parametrize("assign", ASSIGNMENTS)
@pytest.mark.parametrize("kind", LOADERS)
def test_resume_after_resharding_trains_on_remaining_samples(kind: str, assign: str) -> None:
    """With two workers as then each goes on with its part; with three the rest is dealt to them."""
    outs = {1: (0, 2)}
    history = ShardingHistory(0, 1, (0, 1, 2), outs)
    first = [shard_batches(LOADERS[kind], 60, assign, history.shard_assignment(worker, 0)) for worker in (0, 2)]
    lost = shard_batches(LOADERS[kind], 60, assign, ShardAssignment(1, 3))[:2]
    second = [shard_batches(LOADERS[kind], 60, assign, history.shard_assignment(worker, 1)) for worker in (0, 2)]
    counted = [*first, lost, [second[0][0]]]
    before = (TrainedBatches(0, 3, assign, 5, (ALL_BATCHES, 2, ALL_BATCHES)),)
    same_worker_shards = [shard_batches(LOADERS[kind], 60, assign, ShardAssignment(rank, 2), before) for rank in (0, 1)]
    assert same_worker_shards == second
    before += (TrainedBatches(0, 2, assign, 5, (1, 0), sharding_id=1),)
    resized_shards = [shard_batches(LOADERS[kind], 60, assign, ShardAssignment(rank, 3), before) for rank in (0, 1, 2)]
    samples = [number for batches in (*counted, *resized_shards) for batch in batches for number in batch]
    assert sorted(samples) == list(range(60))
