"""Global batches that are divided by speed: each sample once, and in the same step as with equal batches."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.core.data.assign import cut
from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.load_balancing import (
    FIRST,
    STEPS,
    Cost,
    Meter,
    Sizes,
    Windows,
    divide,
    lasts_s,
    move_all_bounds,
    move_bounds,
)
from paceline.protocol.sharding import ALL

COSTS = st.lists(st.builds(Cost, st.floats(0, 3), st.floats(0.01, 3)), min_size=1, max_size=3)


def make_windows(places: int) -> Windows:
    return Windows([0] * Windows.words_needed(places), places)


@given(COSTS, st.integers(6, 20))
def test_no_other_division_is_done_earlier(costs: list[Cost], total: int) -> None:
    sizes = divide(total, costs)
    assert sum(sizes) == total
    possible = itertools.product(range(2, total + 1), repeat=len(costs))
    assert lasts_s(sizes, costs) <= min(lasts_s(one, costs) for one in possible if sum(one) == total) * (1 + 1e-9)


def test_a_slow_step_has_no_effect_and_a_lasting_change_has() -> None:
    meter = Meter()
    costs = [meter.add_step_time(100.0 if step % 9 == 0 else 1.0, 10, step) for step in range(FIRST)]
    assert costs == [None] * (FIRST - 1) + [Cost(0.0, 0.1)]
    assert [meter.add_step_time(4.0, 10, step) for step in range(STEPS)][-1] == Cost(0.0, 0.4)


def test_a_measurement_of_short_steps_has_more_of_them() -> None:
    meter, now_s = Meter(), iter(itertools.count(0.0, 0.01))
    assert sum(meter.add_step_time(0.01, 10, next(now_s)) is None for _ in range(110)) == 109


def play(windows: Windows, costs: Sequence[Cost], slower: Callable[[int], float] = lambda window: 1.0) -> list[Sizes]:
    """Returns the sizes of 500 windows. Worker 1 is ``slower(window)`` times slower than its cost says."""
    meters, seen = [Meter() for _ in costs], list[Sizes]()
    for window in range(500):
        seen.append(windows.divide(1, window, range(len(costs)), 64, may_differ=True))
        for worker, size in enumerate(seen[-1]):
            busy_s = costs[worker].time_s(size) * (slower(window) if worker == 1 else 1.0)
            if (cost := meters[worker].add_step_time(busy_s, size, 9.0 * window)) is not None:
                windows.measured(worker, cost, 1)
    return seen


@pytest.mark.parametrize("costs", [(Cost(0, 1), Cost(0, 3)), (Cost(9, 1), Cost(27, 3)), (Cost(1, 1), Cost(300, 1))])
def test_sizes_settle_in_two_changes(costs: tuple[Cost, Cost]) -> None:
    """Workers only know how long their steps took, not which part of it depends on the number of samples."""
    windows = make_windows(2)
    seen = play(windows, costs)
    assert windows.changes <= 2
    assert lasts_s(seen[-1], costs) < 1.1 * lasts_s(divide(128, costs), costs)
    assert set(seen[FIRST + STEPS :]) == {seen[-1]}


@pytest.mark.parametrize("cost", [Cost(0, 1), Cost(20, 1), Cost(200, 1)])
def test_a_worker_that_was_slow_for_a_while_gets_its_part_again(cost: Cost) -> None:
    seen = play(make_windows(2), (cost, cost), lambda window: 5.0 if 100 <= window < 200 else 1.0)
    assert seen[190][1] < seen[99][1] == 64
    assert lasts_s(seen[-1], (cost, cost)) < 1.2 * cost.time_s(64)


@given(st.integers(1, 4), st.integers(1, 9), st.integers(0, 200), st.booleans(), st.integers(1, 3), st.data())
def test_each_sample_is_read_once_and_in_its_window(
    workers: int, size: int, samples: int, drop_last: bool, batches: int, data: st.DataObject
) -> None:
    """Workers read ahead as far as they like, and measure anything meanwhile."""
    windows = make_windows(6)
    ranks = sorted(data.draw(st.sets(st.integers(0, 5), min_size=workers, max_size=workers)))
    equal = cut(samples, size, workers, drop_last)
    bounds = [equal.copy() for _ in ranks]
    left = {place: list(range(place, len(equal) - 1, workers)) for place in range(workers)}
    read: dict[int, list[int]] = {}
    while any(left.values()):
        place = data.draw(st.sampled_from([place for place in left if left[place]]))
        ordinal = left[place].pop(0)
        sizes = windows.divide(7, ordinal // workers, ranks, size, may_differ=True)
        move_bounds(bounds[place], ordinal // workers, sizes)
        read[ordinal] = list(range(bounds[place][ordinal], bounds[place][ordinal + 1]))
        for rank in ranks:
            windows.measured(rank, Cost(0.0, data.draw(st.sampled_from([1.0, 3.0, 9.0]))), batches)
    for first in range(0, len(equal) - 1, workers):
        stop = min(first + workers, len(equal) - 1)
        window = [sample for ordinal in range(first, stop) for sample in read[ordinal]]
        assert window == list(range(equal[first], equal[stop]))
    assert all(window % batches == 0 for window, _ in windows.cuts(7))
    recorded = equal.copy()
    move_all_bounds(recorded, windows.cuts(7))
    assert all(read[i] == list(range(recorded[i], recorded[i + 1])) for i in range(len(equal) - 1))


@given(st.integers(1, 60), st.integers(1, 5), st.lists(st.integers(0, 6) | st.just(ALL), min_size=3, max_size=3))
def test_what_was_trained_on_and_what_is_left_are_the_whole_epoch(samples: int, size: int, done: list[int]) -> None:
    cuts = ((0, (size,) * 3), (2, (2 * size - 1, size, 1)), (4, (1, 1, 3 * size - 2)))
    order = np.random.default_rng(0).permutation(samples)
    left = TrainedBatches(2, 3, "round_robin", 0, tuple(done), cuts=cuts).samples_left(order, size, samples)
    bounds = cut(samples, size, 3)
    move_all_bounds(bounds, cuts)
    batches = [order[bounds[i] : bounds[i + 1]].tolist() for i in range(len(bounds) - 1)]
    trained = [batch for worker in range(3) for batch in batches[worker::3][: done[worker]]]
    assert sorted([*left.tolist(), *itertools.chain.from_iterable(trained)]) == list(range(samples))


def test_the_next_epoch_begins_with_the_same_sizes_and_another_number_of_workers_with_equal_ones() -> None:
    windows = make_windows(3)
    assert windows.divide(5, 0, (0, 1), 8, may_differ=True) == (8, 8)
    windows.measured(0, Cost(0.0, 1.0), 1)
    windows.measured(1, Cost(0.0, 3.0), 1)
    assert windows.divide(5, 1, (0, 1), 8, may_differ=False) == (8, 8)
    assert windows.divide(5, 2, (0, 1), 8, may_differ=True) == (12, 4)
    assert windows.divide(5, 1, (0, 1), 8, may_differ=True) == (8, 8)  # read again by a replaced worker
    assert windows.divide(4, 0, (0, 1), 8, may_differ=True) == (12, 4)
    assert windows.divide(3, 0, (0, 1, 2), 8, may_differ=True) == (8, 8, 8)
