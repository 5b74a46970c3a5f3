"""Claims about simulated workers: the formulas in their limits, and what stragglers cost at each pace."""

import numpy as np
import pytest

from paceline.cli.planning.scaling_simulation import Cluster, MeasuredSteps, simulate
from paceline.paces import parse_pace

PACES = ("sync", "bounded:4", "async", "async:3", "local:16", "local:1000")
EVEN = MeasuredSteps(np.full(50, 0.1), 0.02, 32.0)
JITTERY = MeasuredSteps(np.random.default_rng(0).gamma(4.0, 0.025, 2000), 0.02, 32.0)


def speed(steps: MeasuredSteps, pace: str, cluster: Cluster, seed: int = 0) -> float:
    return simulate(steps, parse_pace(pace), cluster, seed).samples_per_s


@pytest.mark.parametrize("pace", PACES)
def test_one_worker_is_as_fast_as_measured_with_any_network(pace: str) -> None:
    measured = 32 / (JITTERY.computing_s.mean() + 0.02)
    assert speed(JITTERY, pace, Cluster(1, link_s=5.0)) == pytest.approx(measured, rel=1e-9)


@pytest.mark.parametrize("pace", PACES)
def test_without_jitter_and_links_speed_grows_with_the_workers(pace: str) -> None:
    found = simulate(EVEN, parse_pace(pace), Cluster(1000))
    assert found == pytest.approx((1000 * 32 / 0.12, 1.0, 0.0, 0.0), rel=1e-9, abs=1e-9)


@pytest.mark.parametrize(
    ("pace", "step_s"),
    [
        ("sync", 0.12 + 2 * 9 / 10 * 0.003),  # all-reduce
        ("async", 0.12 + 2 * 9 / 10 * 0.003),  # nine of ten workers send a gradient, and get parameters
        ("local:16", 0.12 + 2 * 9 * 0.003 / 16),  # these nine at the same time
    ],
)
def test_links_add_the_time_of_their_formula(pace: str, step_s: float) -> None:
    assert speed(EVEN, pace, Cluster(10, link_s=0.003)) == pytest.approx(10 * 32 / step_s, rel=1e-9)


def test_async_is_never_faster_than_the_link_to_which_all_send() -> None:
    assert speed(EVEN, "async", Cluster(1000, link_s=0.003)) == pytest.approx(32 / 0.003 * 1000 / 999, rel=1e-9)


@pytest.mark.parametrize("workers", [2, 10, 1000])
def test_sync_waits_for_the_slowest_of_independent_workers(workers: int) -> None:
    below = np.arange(2001) / 2000  # part of the measured steps that are at most as long as each, in order
    slowest = np.sort(JITTERY.computing_s) @ np.diff(below**workers)
    assert speed(JITTERY, "sync", Cluster(workers)) == pytest.approx(workers * 32 / (slowest + 0.02), rel=0.02)


@pytest.mark.parametrize(
    ("workers", "pace", "busy"), [(4, "sync", 2), (3, "sync", 1.5), (3, "async", 2), (4, "async", 2)]
)
def test_workers_that_share_cores_compute_one_after_the_other(workers: int, pace: str, busy: float) -> None:
    assert speed(EVEN, pace, Cluster(workers, cores=2)) == pytest.approx(busy * 32 / 0.12, rel=1e-9)


def test_long_and_short_steps_on_one_core_even_out() -> None:
    assert speed(JITTERY, "sync", Cluster(4, cores=2)) > 1.05 * speed(JITTERY, "sync", Cluster(2))


def test_the_less_workers_wait_the_faster_they_are() -> None:
    speeds = [speed(JITTERY, pace, Cluster(100)) for pace in ("sync", "bounded:1", "bounded:8", "async")]
    assert speeds == sorted(speeds)
    assert speed(JITTERY, "bounded:0", Cluster(100)) == pytest.approx(speeds[0], rel=1e-9)


@pytest.mark.parametrize(("pace", "share"), [("sync", 1 / 3), ("bounded:4", 1 / 3), ("async", 0.98 + 0.02 / 3)])
def test_slow_workers_hold_up_all_others_except_at_async(pace: str, share: float) -> None:
    found = simulate(EVEN, parse_pace(pace), Cluster(100, slow=0.02, times=3.0))
    assert found.efficiency == pytest.approx(share, rel=1e-9)
    assert found.lost_to_stragglers == pytest.approx(1 - share, rel=1e-9)


def test_a_seed_gives_the_same_result_again() -> None:
    first, again, other = (speed(JITTERY, "sync", Cluster(10), seed) for seed in (1, 1, 2))
    assert first == again != other
