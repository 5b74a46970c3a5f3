"""A batch of an epoch has the same samples and random numbers, whichever batches its worker has read before."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader, Dataset

from paceline.core.data.indexed_batches import (
    LoaderStepReader,
    NotTrainingError,
    RandomAccessLoader,
    StepBatchReader,
    StreamStepReader,
    iter_claimed_batches,
)
from paceline.errors import ConfigError
from paceline.protocol.batch_claims import BatchClaim

V, SEED = 4, 7
BATCHES = [[2 * batch, 2 * batch + 1] for batch in range(10)]


def draw_random_numbers() -> tuple[float, ...]:
    return torch.rand(()).item(), random.random(), np.random.random()


class AugmentedDataset(Dataset[Any]):
    def __getitem__(self, sample: int) -> tuple[float, ...]:
        return sample, *draw_random_numbers()


def loader_steps(processes: int = 0, starts: list[int] | None = None, seed: int = SEED) -> LoaderStepReader:
    """``starts``: gets an item whenever the DataLoader is started."""

    def read(sampler: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        if starts is not None:
            starts.append(1)
        lazy = type("Sampler", (), {"__iter__": lambda _: sampler()})()
        return iter(DataLoader(AugmentedDataset(), batch_sampler=lazy, collate_fn=list, num_workers=processes))

    return LoaderStepReader(RandomAccessLoader(BATCHES, read, lambda batch, _: len(batch), processes > 0), V, seed)


def stream_steps() -> StreamStepReader:
    return StreamStepReader(iter(BATCHES), len, V, SEED)


def read(reader: StepBatchReader, number: int, place: int = 0, members: int = 1) -> Any:
    """Returns the batch, its number of samples, and what dropout would draw next."""
    step, batch = divmod(number, V)
    assert batch < reader.num_batches_in_step(step)
    return *reader.read_batch(step, BatchClaim(batch, place, members)), draw_random_numbers()


def read_all(reader: StepBatchReader) -> list[Any]:
    return [read(reader, number) for number in range(len(BATCHES))]


@pytest.mark.parametrize("make", [loader_steps, stream_steps])
def test_steps_have_v_batches_and_last_has_remainder(make: Callable[[], StepBatchReader]) -> None:
    reader = make()
    assert [reader.num_batches_in_step(step) for step in range(5)] == [4, 4, 2, 0, 0]


@pytest.mark.parametrize("make", [loader_steps, stream_steps])
@given(numbers=st.lists(st.integers(0, len(BATCHES) - 1), max_size=8), members=st.integers(1, V + 1))
def test_batch_is_independent_of_earlier_reads(
    make: Callable[[], StepBatchReader], numbers: list[int], members: int
) -> None:
    expected, reader = read_all(make()), make()
    for number in sorted(numbers, key=lambda number: number // V):
        assert read(reader, number, members - 1, members) == expected[number]


def test_random_numbers_differ_across_batches_and_seeds() -> None:
    batches = [*read_all(loader_steps()), *read_all(loader_steps(seed=SEED + 1))]
    drawn = [one for batch, _, after in batches for one in (batch[0][1:], after)]
    for generator in zip(*drawn, strict=True):
        assert len(set(generator)) == len(drawn)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_loader_processes_match_and_restart_only_on_unexpected_batch() -> None:
    expected, starts = read_all(loader_steps()), list[int]()
    reader = loader_steps(1, starts)
    for number, started in [(1, 1), (3, 1), (5, 1), (4, 2), (7, 2), (9, 2)]:
        assert (read(reader, number, 1, 2), len(starts)) == (expected[number], started)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("options", [{}, {"prefetch_factor": 8}, {"persistent_workers": True}], ids=str)
def test_exhausted_loader_processes_read_dead_workers_batch(
    options: dict[str, Any],
) -> None:
    samplers: list[Callable[[], Iterator[Any]]] = []
    lazy = type("Sampler", (), {"__iter__": lambda _: samplers[-1]()})()
    loader = DataLoader(AugmentedDataset(), batch_sampler=lazy, collate_fn=list, num_workers=1, **options)

    def start(sampler: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        samplers.append(sampler)
        return iter(loader)

    expected = read_all(loader_steps())
    reader = LoaderStepReader(RandomAccessLoader(BATCHES, start, lambda batch, _: len(batch), True), V, SEED)
    for number in (9, 8):
        assert read(reader, number, 1, 3) == expected[number]


def test_loader_ignoring_sampler_is_rejected() -> None:
    reader = LoaderStepReader(RandomAccessLoader(BATCHES, lambda _: iter(BATCHES), lambda *_: 2, False), V, SEED)
    with pytest.raises(ConfigError, match="cannot choose the batches"):
        read(reader, 0)


class RoundRobinClaims:
    """The turns of one of ``members`` workers, none of which is slow."""

    def __init__(self, place: int, members: int, *, trains: bool = True) -> None:
        self._place, self._members, self._trains = place, members, trains

    def iter_step_claims(self, num_batches: int, prefetches: bool) -> Iterator[BatchClaim]:
        own = [
            BatchClaim(batch, self._place, self._members) for batch in range(self._place, num_batches, self._members)
        ]
        for turn in own or [BatchClaim(0, self._place, self._members, is_spare=True)]:
            yield turn
            if not self._trains:
                raise NotTrainingError


def test_epoch_resumes_at_step_and_spare_batch_has_no_samples() -> None:
    begun: list[int] = []
    given = list(iter_claimed_batches(stream_steps(), RoundRobinClaims(2, 3), 1, lambda: begun.append(1)))
    assert (given, len(begun)) == ([(BATCHES[6], 2), (BATCHES[8], 0)], 2)


@pytest.mark.parametrize("members", range(1, V + 1))
def test_evaluating_workers_read_each_batch_once(members: int) -> None:
    turns = [RoundRobinClaims(place, members, trains=False) for place in range(members)]
    assert (
        sorted(batch for one in turns for batch, _ in iter_claimed_batches(stream_steps(), one, 0, lambda: None))
        == BATCHES
    )
