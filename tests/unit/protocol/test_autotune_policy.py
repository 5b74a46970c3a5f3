"""Claims about changes during a run: they never swing, leave each other time, and stay only if they help."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.protocol.autotune_policy import (
    COOLDOWN_WINDOWS,
    LOCAL_STEPS,
    MIN_SPEEDUP,
    SERVERS,
    STALENESS_BOUND,
    WORKERS,
    AutotunePolicy,
    MeasuredWindow,
    SettingChange,
    WorkerTimes,
)

LIMITS = {WORKERS: (1, 16), SERVERS: (1, 4), STALENESS_BOUND: (1, 64), LOCAL_STEPS: (1, 1024)}
START = {WORKERS: 4, SERVERS: 1, STALENESS_BOUND: 4, LOCAL_STEPS: 16}
seconds = st.floats(0, 100)
window_stats = st.tuples(
    st.lists(st.builds(WorkerTimes, seconds, seconds, seconds), min_size=1, max_size=4),
    st.floats(0, 1e6),
    st.floats(0, 16),
    st.floats(0, 16),
)


@given(st.lists(window_stats, max_size=100), st.permutations(list(LIMITS)))
def test_settings_reverse_at_most_once_and_cool_down(windows: list[tuple], order: list[str]) -> None:
    adapting = AutotunePolicy({name: LIMITS[name] for name in order})
    numbers, seen = dict(START), {name: [START[name]] for name in LIMITS}
    last = -1
    for place, measured in enumerate(windows):
        change = adapting.next_change(MeasuredWindow(dict(numbers), *measured))
        if change is None:
            continue
        assert place - last >= 2 + (COOLDOWN_WINDOWS if last >= 0 else 0), (
            "two windows must call for it, after the rest"
        )
        low, high = LIMITS[change.setting]
        assert numbers[change.setting] == change.old_value != change.new_value
        assert low <= change.new_value <= high
        assert change.reason
        numbers[change.setting], last = change.new_value, place
        seen[change.setting].append(change.new_value)
    for values in seen.values():
        ups = [after > before for before, after in pairwise(values)]
        assert len(set(ups[:-1])) <= 1, f"only the last change may turn back: {values}"


def run_autotuner(name: str, measured: Callable[[int], MeasuredWindow], windows: int = 60) -> list[SettingChange]:
    """Returns all changes of a run whose windows ``measured`` makes, from the number's present value."""
    adapting, value, changes = AutotunePolicy({name: LIMITS[name]}), START[name], list[SettingChange]()
    for _ in range(windows):
        if (change := adapting.next_change(measured(value))) is not None:
            value = change.new_value
            changes.append(change)
    return changes


def on_cores(cores: int, most: int) -> Callable[[int], MeasuredWindow]:
    """A machine with so many cores, on which more than ``most`` workers are no faster."""

    def measured(workers: int) -> MeasuredWindow:
        busy = [WorkerTimes(1.0, 0.0, 0.0)] * workers
        return MeasuredWindow({WORKERS: workers}, busy, 100.0 * min(workers, most), idle_cores=max(cores - workers, 0))

    return measured


@pytest.mark.parametrize(
    ("cores", "most", "values"), [(4, 4, []), (5, 5, [5]), (16, 16, [8, 16]), (16, 8, [8, 16, 8]), (8, 4, [8, 4])]
)
def test_workers_grow_into_idle_cores_if_faster(cores: int, most: int, values: list[int]) -> None:
    changes = run_autotuner(WORKERS, on_cores(cores, most))
    assert [change.new_value for change in changes] == values
    if values == [8, 4]:
        assert [change.reason for change in changes] == [
            "4.0 cores are idle",
            "400 samples/s with 8, 400 with 4",
        ]


def test_workers_yield_cores_under_load_and_reclaim_them() -> None:
    """While others use a core, four workers wait for the one that has none. Two windows after they stop, it is back."""
    adapting, workers, values = AutotunePolicy({WORKERS: (1, 4)}), 4, []
    for number in range(60):
        others = 1.0 if number < 20 else 0.0
        late = workers + others > 4
        speed = workers / (1 + late)
        spent = [WorkerTimes(1.0, float(late), 0.0)] * workers
        if change := adapting.next_change(
            MeasuredWindow({WORKERS: workers}, spent, speed, 4 - workers - others, 4 - others)
        ):
            workers = change.new_value
            values.append(workers)
    assert values == [3, 4]


def test_staleness_bound_grows_while_faster() -> None:
    """Workers wait half as long with each doubling, which soon is no gain."""

    def measured(bound: int) -> MeasuredWindow:
        waiting = 8 / bound
        return MeasuredWindow({STALENESS_BOUND: bound}, [WorkerTimes(4.0, waiting, 0.0)], 100 / (4 + waiting))

    assert [change.new_value for change in run_autotuner(STALENESS_BOUND, measured)] == [8, 16, 32, 16]


def test_user_changed_setting_is_kept() -> None:
    adapting, measured = AutotunePolicy({WORKERS: (1, 16)}), on_cores(16, 16)
    assert adapting.next_change(measured(4)) is None
    assert [adapting.next_change(measured(3)) for _ in range(20)] == [None] * 20


def test_single_window_triggers_no_change() -> None:
    adapting, measured = AutotunePolicy({WORKERS: (1, 16)}), on_cores(16, 16)
    calm = MeasuredWindow({WORKERS: 4}, measured(4).worker_times, 400.0)
    assert [adapting.next_change(window) for window in [calm, measured(4)] * 10] == [None] * 20


def test_change_is_kept_only_if_clearly_faster() -> None:
    for gain, stays in ((MIN_SPEEDUP - 0.01, False), (MIN_SPEEDUP + 0.01, True)):

        def measured(servers: int, gain: float = gain) -> MeasuredWindow:
            return MeasuredWindow(
                {SERVERS: servers}, [WorkerTimes(1, 1, 0)] * 2, gain ** (servers - 1), idle_cores=float(servers == 1)
            )

        assert [change.new_value for change in run_autotuner(SERVERS, measured)] == [2, *([] if stays else [1])]
