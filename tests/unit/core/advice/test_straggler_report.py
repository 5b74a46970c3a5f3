"""At the end of a run, the user reads which worker has held up the others, if one clearly has."""

from __future__ import annotations

import pytest

from paceline.core.advice.straggler_report import FEWEST, advice
from paceline.core.steps.metrics import TimeBreakdown


def spent(*seconds_a_step: float, steps: int = 100) -> dict[int, TimeBreakdown]:
    """Workers that each need so long for a step, and wait for the slowest."""
    slowest = max(seconds_a_step)
    return {w: TimeBreakdown(steps, steps * busy, steps * (slowest - busy)) for w, busy in enumerate(seconds_a_step)}


@pytest.mark.parametrize(
    ("workers", "told"),
    [
        (spent(1.0, 3.0), "worker 1 was 3.0 times slower than worker 0, and the others waited 67 % of their time: "),
        (spent(1.5, 1.0, 1.0), "worker 0 was 1.5 times slower than worker 1"),
        (spent(1.0, 1.1), ""),  # nearly equal
        (spent(1.0, 3.0, steps=FEWEST - 1), ""),
        (spent(1.0), ""),
        (
            {0: TimeBreakdown(1000, 1000.0, 1000.0), 1: TimeBreakdown(100, 150.0, 0.0)},
            "",
        ),  # worker 1 was lost, and worker 0 waited for it
    ],
)
def test_a_clearly_slower_worker_is_named(workers: dict[int, TimeBreakdown], told: str) -> None:
    assert advice(workers).startswith(told)
    assert bool(advice(workers)) == bool(told)


@pytest.mark.parametrize(("workers", "is_faster"), [((1, 1.9), False), ((1, 2.1), True), ((1, 1, 1.6), True)])
def test_says_if_the_run_would_be_faster_without_it(workers: tuple[float, ...], is_faster: bool) -> None:
    assert ("without worker" in advice(spent(*workers))) == is_faster
