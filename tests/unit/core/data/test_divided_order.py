"""Whoever has trained on which slices, the rest of a divided epoch has each other sample once, in the steps left."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.epoch_plan import EpochOrder


def record(counts, **fields) -> TrainedBatches:
    return TrainedBatches(0, len(counts), "round_robin", 0, tuple(counts), **fields)


def trained_samples(order: EpochOrder, counts) -> list[int]:
    slices = order.to_batches(len(counts))
    indices = [index for index in range(len(slices)) if index // len(counts) < counts[index % len(counts)]]
    return [sample for index in indices for sample in slices[index]]


@given(
    num_samples=st.integers(1, 80),
    batch_size=st.integers(1, 12),
    shardings=st.lists(st.lists(st.integers(0, 12), min_size=1, max_size=4), max_size=3),
    is_listed=st.booleans(),
)
def test_each_sample_is_trained_on_or_left(num_samples, batch_size, shardings, is_listed) -> None:
    order = EpochOrder(np.arange(num_samples), batch_size)
    order = (EpochOrder([*order.to_batches(1)]) if is_listed else order).divided()
    trained = []
    for counts in shardings:
        trained += trained_samples(order, counts)
        order = order.without_trained_slices(record(counts))
    assert sorted(trained + [sample for batch in order.to_batches(1) for sample in batch]) == [*range(num_samples)]
    assert all(order.to_batches(1))


def test_slices_of_a_lost_worker_are_spread_over_the_steps_left() -> None:
    order = EpochOrder(np.arange(16), 4).without_trained_slices(record([2, 1]))
    assert [*order.to_batches(1)] == [[8, 9, 10, 11, 6], [12, 13, 14, 15, 7]]


def test_slices_missing_from_the_last_step_get_a_step() -> None:
    assert [*EpochOrder(np.arange(8), 4).without_trained_slices(record([2, 1])).to_batches(1)] == [[6, 7]]


def test_resume_with_another_batch_size_batches_the_rest_again() -> None:
    order = EpochOrder(np.arange(14), 5).without_trained_slices(record([1, 1], batch_size=4)).divided(5)
    assert [*order.to_batches(1)] == [[4, 5, 6, 7, 8], [9, 10, 11, 12, 13]]


def test_epoch_that_version_0_8_has_resharded_continues_with_the_untrained_slices() -> None:
    """Worker 1 of 2 was lost after a step. Two new workers took turns with its slices, and the first took a step."""
    order = EpochOrder(np.arange(16), 4).without_trained_slices(record([4, 1], has_legacy_slices=True))
    order = order.without_trained_slices(record([1, 0], sharding_id=1, has_legacy_slices=True))
    assert [*order.to_batches(1)] == [[10, 11], [14, 15]]
