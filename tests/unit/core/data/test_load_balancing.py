"""Global batches that are divided by speed: each sample once, and in the same step as with equal batches."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.load_balancing import (
    MIN_STEPS,
    MIN_STEPS_AT_START,
    BatchCostEstimator,
    BatchCostModel,
    BatchSizesFn,
    BatchSizeTable,
    SizesAndStop,
    WorkerBatchSizes,
    apply_batch_size_changes,
    balance_batch_sizes,
    cache_per_rebalance_interval,
    predicted_step_time_s,
    resplit_global_batch,
)
from paceline.core.data.sample_assignment import batch_bounds
from paceline.protocol.sharding import ALL_BATCHES

COSTS = st.lists(st.builds(BatchCostModel, st.floats(0, 3), st.floats(0.01, 3)), min_size=1, max_size=3)


def make_batch_size_table(places: int, period_steps: int = 1) -> BatchSizeTable:
    return BatchSizeTable([0] * BatchSizeTable.words_needed(places), places, period_steps)


def make_sizes_fn(table: BatchSizeTable, ranks: Sequence[int], size: int, requests: list[int]) -> BatchSizesFn:
    """Returns one worker's view of the sizes in epoch 7. Appends to ``requests`` whenever it reads the table."""

    def choose_sizes(global_batch: int) -> SizesAndStop:
        requests.append(global_batch)
        sizes = table.choose_batch_sizes(7, global_batch, ranks, (size,) * len(ranks), may_differ=True)
        return sizes, table.hold_batch_sizes(7, global_batch, ranks)

    return cache_per_rebalance_interval(choose_sizes)


@given(COSTS, st.integers(6, 20))
def test_split_sizes_minimize_step_time(costs: list[BatchCostModel], total: int) -> None:
    sizes = balance_batch_sizes(total, costs)
    assert sum(sizes) == total
    possible = itertools.product(range(2, total + 1), repeat=len(costs))
    assert predicted_step_time_s(sizes, costs) <= min(
        predicted_step_time_s(one, costs) for one in possible if sum(one) == total
    ) * (1 + 1e-9)


def test_meter_ignores_one_slow_step_but_tracks_lasting_change() -> None:
    meter = BatchCostEstimator()
    costs = [meter.add_step_time(100.0 if step % 9 == 0 else 1.0, 10, step) for step in range(MIN_STEPS_AT_START)]
    assert costs == [None] * (MIN_STEPS_AT_START - 1) + [BatchCostModel(0.0, 0.1)]
    assert [meter.add_step_time(1.5, 10, step) for step in range(MIN_STEPS)][-1] == BatchCostModel(0.0, 0.15)


def test_meter_averages_more_steps_when_steps_are_short() -> None:
    meter, now_s = BatchCostEstimator(), iter(itertools.count(0.0, 0.01))
    assert sum(meter.add_step_time(0.01, 10, next(now_s)) is None for _ in range(110)) == 109


def simulate_balancing(
    windows: BatchSizeTable, costs: Sequence[BatchCostModel], slower: Callable[[int], float] = lambda window: 1.0
) -> list[WorkerBatchSizes]:
    """Returns the sizes of 500 windows. Worker 1 is ``slower(window)`` times slower than its cost says."""
    meters, seen = [BatchCostEstimator() for _ in costs], list[WorkerBatchSizes]()
    for window in range(500):
        seen.append(windows.choose_batch_sizes(1, window, range(len(costs)), (64,) * len(costs), may_differ=True))
        for worker, size in enumerate(seen[-1]):
            busy_s = costs[worker].time_s(size) * (slower(window) if worker == 1 else 1.0)
            if (cost := meters[worker].add_step_time(busy_s, size, 9.0 * window)) is not None:
                windows.record_cost_model(worker, cost, 1)
    return seen


@pytest.mark.parametrize(
    "costs",
    [
        (BatchCostModel(0, 1), BatchCostModel(0, 3)),
        (BatchCostModel(9, 1), BatchCostModel(27, 3)),
        (BatchCostModel(1, 1), BatchCostModel(300, 1)),
    ],
)
def test_split_sizes_converge_in_two_changes(costs: tuple[BatchCostModel, BatchCostModel]) -> None:
    """Workers only know how long their steps took, not which part of it depends on the number of samples."""
    windows = make_batch_size_table(2)
    seen = simulate_balancing(windows, costs)
    assert windows.num_size_changes <= 2
    assert predicted_step_time_s(seen[-1], costs) < 1.1 * predicted_step_time_s(balance_batch_sizes(128, costs), costs)
    assert set(seen[MIN_STEPS_AT_START + MIN_STEPS :]) == {seen[-1]}


@pytest.mark.parametrize("cost", [BatchCostModel(0, 1), BatchCostModel(20, 1), BatchCostModel(200, 1)])
def test_recovered_worker_regains_batch_size(cost: BatchCostModel) -> None:
    seen = simulate_balancing(
        make_batch_size_table(2), (cost, cost), lambda window: 5.0 if 100 <= window < 200 else 1.0
    )
    assert seen[190][1] < seen[99][1] == 64
    assert predicted_step_time_s(seen[-1], (cost, cost)) < 1.2 * cost.time_s(64)


@pytest.mark.parametrize(("period_steps", "batches_per_step"), [(2, 1), (5, 1), (10, 3), (32, 1)])
def test_sizes_settle_early_and_are_requested_once_per_period(period_steps: int, batches_per_step: int) -> None:
    """Workers with speeds 3, 1, 1 and noise of 10 % report their steps at the end of each period, as remote ones do."""
    costs = [BatchCostModel(0.01, 0.002), BatchCostModel(0.03, 0.006), BatchCostModel(0.03, 0.006)]
    table = make_batch_size_table(3, period_steps)
    requests: list[int] = []
    sizes_fn = make_sizes_fn(table, range(3), 64, requests)
    estimators = [BatchCostEstimator() for _ in costs]
    rng = np.random.default_rng(0)
    best_s = predicted_step_time_s(balance_batch_sizes(3 * 64, costs), costs)
    period = period_steps * batches_per_step
    for first in range(0, 1000, period):
        requests.clear()
        (sizes,) = set(map(sizes_fn, range(first, first + period)))
        if first >= 24 * batches_per_step:
            assert requests in ([], [first])
            assert predicted_step_time_s(sizes, costs) < 1.2 * best_s
        for rank, _ in itertools.product(range(3), range(period_steps)):
            busy_s = batches_per_step * costs[rank].time_s(sizes[rank]) * rng.uniform(0.9, 1.1)
            if cost := estimators[rank].add_step_time(busy_s, sizes[rank], now_s=0.4 * first):
                table.record_cost_model(rank, cost, batches_per_step)
    assert table.num_size_changes <= 2


@pytest.mark.slow
@given(st.integers(1, 4), st.integers(1, 9), st.integers(0, 200), st.booleans(), st.integers(1, 3), st.data())
def test_each_sample_is_read_once_in_same_global_batch(
    workers: int, size: int, samples: int, drop_last: bool, batches: int, data: st.DataObject
) -> None:
    """Workers read ahead as far as they like, and measure anything meanwhile."""
    period_steps = data.draw(st.sampled_from([1, 3, 10]))
    windows = make_batch_size_table(6, period_steps)
    ranks = sorted(data.draw(st.sets(st.integers(0, 5), min_size=workers, max_size=workers)))
    equal = batch_bounds(samples, size, workers, drop_last)
    sizes_fns = [make_sizes_fn(windows, ranks, size, []) for _ in ranks]
    bounds = [equal.copy() for _ in ranks]
    left = {place: list(range(place, len(equal) - 1, workers)) for place in range(workers)}
    read: dict[int, list[int]] = {}
    while any(left.values()):
        place = data.draw(st.sampled_from([place for place in left if left[place]]))
        ordinal = left[place].pop(0)
        sizes = sizes_fns[place](ordinal // workers)
        resplit_global_batch(bounds[place], ordinal // workers, sizes)
        read[ordinal] = list(range(bounds[place][ordinal], bounds[place][ordinal + 1]))
        for rank in ranks:
            windows.record_cost_model(rank, BatchCostModel(0.0, data.draw(st.sampled_from([1.0, 3.0, 9.0]))), batches)
    for first in range(0, len(equal) - 1, workers):
        stop = min(first + workers, len(equal) - 1)
        window = [sample for ordinal in range(first, stop) for sample in read[ordinal]]
        assert window == list(range(equal[first], equal[stop]))
    assert all(window % (batches * period_steps) == 0 for window, _ in windows.batch_size_changes(7))
    recorded = equal.copy()
    apply_batch_size_changes(recorded, windows.batch_size_changes(7))
    assert all(read[i] == list(range(recorded[i], recorded[i + 1])) for i in range(len(equal) - 1))


@given(
    st.integers(1, 60), st.integers(1, 5), st.lists(st.integers(0, 6) | st.just(ALL_BATCHES), min_size=3, max_size=3)
)
def test_trained_plus_remaining_equals_epoch(samples: int, size: int, done: list[int]) -> None:
    cuts = ((0, (size,) * 3), (2, (2 * size - 1, size, 1)), (4, (1, 1, 3 * size - 2)))
    order = np.random.default_rng(0).permutation(samples)
    left = TrainedBatches(2, 3, "round_robin", 0, tuple(done), split_sizes=cuts).remaining_samples(order, size, samples)
    bounds = batch_bounds(samples, size, 3)
    apply_batch_size_changes(bounds, cuts)
    batches = [order[bounds[i] : bounds[i + 1]].tolist() for i in range(len(bounds) - 1)]
    trained = [batch for worker in range(3) for batch in batches[worker::3][: done[worker]]]
    assert sorted([*left.tolist(), *itertools.chain.from_iterable(trained)]) == list(range(samples))


def test_split_sizes_persist_across_epochs_and_reset_on_resize() -> None:
    windows = make_batch_size_table(3)
    assert windows.choose_batch_sizes(5, 0, (0, 1), (8, 8), may_differ=True) == (8, 8)
    windows.record_cost_model(0, BatchCostModel(0.0, 1.0), 1)
    windows.record_cost_model(1, BatchCostModel(0.0, 3.0), 1)
    assert windows.choose_batch_sizes(5, 1, (0, 1), (8, 8), may_differ=False) == (8, 8)
    assert windows.choose_batch_sizes(5, 2, (0, 1), (8, 8), may_differ=True) == (12, 4)
    assert windows.choose_batch_sizes(5, 1, (0, 1), (8, 8), may_differ=True) == (
        8,
        8,
    )  # read again by a replaced worker
    assert windows.choose_batch_sizes(4, 0, (0, 1), (8, 8), may_differ=True) == (12, 4)
    assert windows.choose_batch_sizes(3, 0, (0, 1, 2), (8, 8, 8), may_differ=True) == (8, 8, 8)


def test_meter_follows_three_long_steps() -> None:
    meter = BatchCostEstimator()
    costs = [meter.add_step_time(step_s, 10, 10 * step) for step, step_s in enumerate([1, 1, 1, 1, 9, 9, 9])]
    assert costs == [None] * 6 + [BatchCostModel(0.0, 0.9)]
