"""Claims about changes during a run: they never swing, leave each other time, and stay only if they help."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.protocol.autotune_policy import (
    BOUND,
    GAIN,
    LOCAL_STEPS,
    REST,
    SERVERS,
    WORKERS,
    Adapting,
    Change,
    MeasuredWindow,
    Times,
)

LIMITS = {WORKERS: (1, 16), SERVERS: (1, 4), BOUND: (1, 64), LOCAL_STEPS: (1, 1024)}
START = {WORKERS: 4, SERVERS: 1, BOUND: 4, LOCAL_STEPS: 16}
seconds = st.floats(0, 100)
figures = st.tuples(
    st.lists(st.builds(Times, seconds, seconds, seconds), min_size=1, max_size=4),
    st.floats(0, 1e6),
    st.floats(0, 16),
    st.floats(0, 16),
)


@given(st.lists(figures, max_size=100), st.permutations(list(LIMITS)))
def test_numbers_turn_back_at_most_once_and_rest_after_each_change(windows: list[tuple], order: list[str]) -> None:
    adapting = Adapting({name: LIMITS[name] for name in order})
    numbers, seen = dict(START), {name: [START[name]] for name in LIMITS}
    last = -1
    for place, measured in enumerate(windows):
        change = adapting.decide(MeasuredWindow(dict(numbers), *measured))
        if change is None:
            continue
        assert place - last >= 2 + (REST if last >= 0 else 0), "two windows must call for it, after the rest"
        low, high = LIMITS[change.name]
        assert numbers[change.name] == change.before != change.value
        assert low <= change.value <= high
        assert change.reason
        numbers[change.name], last = change.value, place
        seen[change.name].append(change.value)
    for values in seen.values():
        ups = [after > before for before, after in pairwise(values)]
        assert len(set(ups[:-1])) <= 1, f"only the last change may turn back: {values}"


def adapt(name: str, measured: Callable[[int], MeasuredWindow], windows: int = 60) -> list[Change]:
    """Returns all changes of a run whose windows ``measured`` makes, from the number's present value."""
    adapting, value, changes = Adapting({name: LIMITS[name]}), START[name], list[Change]()
    for _ in range(windows):
        if (change := adapting.decide(measured(value))) is not None:
            value = change.value
            changes.append(change)
    return changes


def on_cores(cores: int, most: int) -> Callable[[int], MeasuredWindow]:
    """A machine with so many cores, on which more than ``most`` workers are no faster."""

    def measured(workers: int) -> MeasuredWindow:
        busy = [Times(1.0, 0.0, 0.0)] * workers
        return MeasuredWindow({WORKERS: workers}, busy, 100.0 * min(workers, most), idle=max(cores - workers, 0))

    return measured


@pytest.mark.parametrize(
    ("cores", "most", "values"), [(4, 4, []), (5, 5, [5]), (16, 16, [8, 16]), (16, 8, [8, 16, 8]), (8, 4, [8, 4])]
)
def test_workers_get_idle_cores_if_that_helps(cores: int, most: int, values: list[int]) -> None:
    changes = adapt(WORKERS, on_cores(cores, most))
    assert [change.value for change in changes] == values
    if values == [8, 4]:
        assert [change.reason for change in changes] == [
            "4.0 cores are idle",
            "400 samples/s with 8, 400 with 4",
        ]


def test_workers_leave_cores_to_other_programs_and_take_them_back() -> None:
    """While others use a core, four workers wait for the one that has none. Two windows after they stop, it is back."""
    adapting, workers, values = Adapting({WORKERS: (1, 4)}), 4, []
    for number in range(60):
        others = 1.0 if number < 20 else 0.0
        late = workers + others > 4
        speed = workers / (1 + late)
        spent = [Times(1.0, float(late), 0.0)] * workers
        if change := adapting.decide(
            MeasuredWindow({WORKERS: workers}, spent, speed, 4 - workers - others, 4 - others)
        ):
            workers = change.value
            values.append(workers)
    assert values == [3, 4]


def test_a_bound_grows_while_that_helps() -> None:
    """Workers wait half as long with each doubling, which soon is no gain."""

    def measured(bound: int) -> MeasuredWindow:
        waiting = 8 / bound
        return MeasuredWindow({BOUND: bound}, [Times(4.0, waiting, 0.0)], 100 / (4 + waiting))

    assert [change.value for change in adapt(BOUND, measured)] == [8, 16, 32, 16]


def test_a_number_that_the_user_changes_stays() -> None:
    adapting, measured = Adapting({WORKERS: (1, 16)}), on_cores(16, 16)
    assert adapting.decide(measured(4)) is None
    assert [adapting.decide(measured(3)) for _ in range(20)] == [None] * 20


def test_one_window_is_not_enough() -> None:
    adapting, measured = Adapting({WORKERS: (1, 16)}), on_cores(16, 16)
    calm = MeasuredWindow({WORKERS: 4}, measured(4).workers, 400.0)
    assert [adapting.decide(window) for window in [calm, measured(4)] * 10] == [None] * 20


def test_a_change_must_be_clearly_faster() -> None:
    for gain, stays in ((GAIN - 0.01, False), (GAIN + 0.01, True)):

        def measured(servers: int, gain: float = gain) -> MeasuredWindow:
            return MeasuredWindow(
                {SERVERS: servers}, [Times(1, 1, 0)] * 2, gain ** (servers - 1), idle=float(servers == 1)
            )

        assert [change.value for change in adapt(SERVERS, measured)] == [2, *([] if stays else [1])]
