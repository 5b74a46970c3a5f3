"""Claims about the predicted speed of several machines, where the right answer is known."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.cli.planning.throughput_model import MeasuredStepTiming, predict_speedup_range, predict_step_time_range

STEP = MeasuredStepTiming(0.1, 0.09, 40_000_000)
steps = st.builds(
    lambda seconds, share, size: MeasuredStepTiming(seconds, share * seconds, size),
    st.floats(1e-4, 100), st.floats(0, 1), st.integers(1, 10**10),
)  # fmt: skip


def test_single_host_time_equals_measurement() -> None:
    assert predict_speedup_range(STEP, 1, 1.0) == (1, 1)


@pytest.mark.parametrize("machines", [2, 3, 100])
def test_speedup_is_linear_with_instant_network(machines: int) -> None:
    lowest, highest = predict_speedup_range(STEP, machines, float("inf"))
    assert highest == pytest.approx(machines, rel=1e-9)
    assert lowest > 0.85 * machines  # they wait for the slowest


def test_overlapped_gradients_are_free_in_best_case() -> None:
    assert predict_step_time_range(STEP, 2, 40e6 / 0.06)[0] == pytest.approx(0.1, rel=1e-9)
    assert predict_step_time_range(STEP, 2, 40e6 / 0.07)[0] == pytest.approx(0.11, rel=1e-9)


def test_slow_network_dominates_step_time() -> None:
    assert predict_step_time_range(STEP, 2, 1e3) == pytest.approx((40_000, 40_000), rel=1e-5)
    # A ring sends everything twice.
    assert predict_step_time_range(STEP, 1000, 1e3) == pytest.approx((80_000, 80_000), rel=2e-3)


@given(steps, st.integers(2, 1000), st.floats(1e3, 1e12), st.floats(0, 1))
def test_speedup_never_exceeds_host_count(
    step: MeasuredStepTiming, machines: int, bytes_per_s: float, round_trip_s: float
) -> None:
    lowest, highest = predict_speedup_range(step, machines, bytes_per_s, round_trip_s)
    assert 0 < lowest <= highest * (1 + 1e-9)
    assert highest <= machines * (1 + 1e-9)
    assert predict_speedup_range(step, machines, 2 * bytes_per_s, round_trip_s)[0] >= lowest * (1 - 1e-9)
