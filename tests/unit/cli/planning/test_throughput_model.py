"""Claims about the predicted speed of several machines, where the right answer is known."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.cli.planning.throughput_model import MeasuredStep, speedup, step_of

STEP = MeasuredStep(0.1, 0.09, 40_000_000)
steps = st.builds(
    lambda seconds, share, size: MeasuredStep(seconds, share * seconds, size),
    st.floats(1e-4, 100), st.floats(0, 1), st.integers(1, 10**10),
)  # fmt: skip


def test_one_machine_takes_as_long_as_measured() -> None:
    assert speedup(STEP, 1, 1.0) == (1, 1)


@pytest.mark.parametrize("machines", [2, 3, 100])
def test_machines_add_up_if_the_network_takes_no_time(machines: int) -> None:
    lowest, highest = speedup(STEP, machines, float("inf"))
    assert highest == pytest.approx(machines, rel=1e-9)
    assert lowest > 0.85 * machines  # they wait for the slowest


def test_gradients_that_fit_into_the_backward_pass_cost_nothing_at_best() -> None:
    assert step_of(STEP, 2, 40e6 / 0.06)[0] == pytest.approx(0.1, rel=1e-9)
    assert step_of(STEP, 2, 40e6 / 0.07)[0] == pytest.approx(0.11, rel=1e-9)


def test_slow_network_decides_alone() -> None:
    assert step_of(STEP, 2, 1e3) == pytest.approx((40_000, 40_000), rel=1e-5)
    assert step_of(STEP, 1000, 1e3) == pytest.approx((80_000, 80_000), rel=2e-3)  # a ring sends everything twice


@given(steps, st.integers(2, 1000), st.floats(1e3, 1e12), st.floats(0, 1))
def test_no_prediction_is_better_than_the_number_of_machines(
    step: MeasuredStep, machines: int, bytes_per_s: float, round_trip_s: float
) -> None:
    lowest, highest = speedup(step, machines, bytes_per_s, round_trip_s)
    assert 0 < lowest <= highest * (1 + 1e-9)
    assert highest <= machines * (1 + 1e-9)
    assert speedup(step, machines, 2 * bytes_per_s, round_trip_s)[0] >= lowest * (1 - 1e-9)
