"""Claims about simulated workers: the formulas in their limits, and what stragglers cost at each pace."""

import numpy as np
import pytest

from paceline.cli.planning.scaling_simulation import SimulatedCluster, StepTimeTrace, simulate_training
from paceline.paces import parse_pace

PACES = ("sync", "bounded:4", "async", "async:3", "local:16", "local:1000")
EVEN = StepTimeTrace(np.full(50, 0.1), 0.02, 32.0)
JITTERY = StepTimeTrace(np.random.default_rng(0).gamma(4.0, 0.025, 2000), 0.02, 32.0)


def speed(steps: StepTimeTrace, pace: str, cluster: SimulatedCluster, seed: int = 0) -> float:
    return simulate_training(steps, parse_pace(pace), cluster, seed).samples_per_s


@pytest.mark.parametrize("pace", PACES)
def test_single_worker_speed_is_independent_of_network(pace: str) -> None:
    measured = 32 / (JITTERY.computing_s.mean() + 0.02)
    assert speed(JITTERY, pace, SimulatedCluster(1, gradient_transfer_s=5.0)) == pytest.approx(measured, rel=1e-9)


@pytest.mark.parametrize("pace", PACES)
def test_speed_scales_linearly_without_jitter_or_link_time(pace: str) -> None:
    found = simulate_training(EVEN, parse_pace(pace), SimulatedCluster(1000))
    assert found == pytest.approx((1000 * 32 / 0.12, 1.0, 0.0, 0.0), rel=1e-9, abs=1e-9)


@pytest.mark.parametrize(
    ("pace", "step_s"),
    [
        ("sync", 0.12 + 2 * 9 / 10 * 0.003),  # all-reduce
        ("async", 0.12 + 2 * 9 / 10 * 0.003),  # nine of ten workers send a gradient, and get parameters
        ("local:16", 0.12 + 2 * 9 / 10 * 0.003 / 16),
        ("overlap:4", 0.12),
    ],
)
def test_link_time_matches_formula(pace: str, step_s: float) -> None:
    assert speed(EVEN, pace, SimulatedCluster(10, gradient_transfer_s=0.003)) == pytest.approx(
        10 * 32 / step_s, rel=1e-9
    )


def test_async_speed_is_bounded_by_shared_link() -> None:
    assert speed(EVEN, "async", SimulatedCluster(1000, gradient_transfer_s=0.003)) == pytest.approx(
        32 / 0.003 * 1000 / 999, rel=1e-9
    )


@pytest.mark.parametrize("workers", [2, 10, 1000])
def test_sync_waits_for_slowest_worker(workers: int) -> None:
    below = np.arange(2001) / 2000  # part of the measured steps that are at most as long as each, in order
    slowest = np.sort(JITTERY.computing_s) @ np.diff(below**workers)
    assert speed(JITTERY, "sync", SimulatedCluster(workers)) == pytest.approx(workers * 32 / (slowest + 0.02), rel=0.02)


@pytest.mark.parametrize(
    ("workers", "pace", "busy"), [(4, "sync", 2), (3, "sync", 1.5), (3, "async", 2), (4, "async", 2)]
)
def test_workers_sharing_cores_compute_sequentially(workers: int, pace: str, busy: float) -> None:
    assert speed(EVEN, pace, SimulatedCluster(workers, num_cores_shared_by_workers=2)) == pytest.approx(
        busy * 32 / 0.12, rel=1e-9
    )


def test_jitter_evens_out_on_shared_cores() -> None:
    assert speed(JITTERY, "sync", SimulatedCluster(4, num_cores_shared_by_workers=2)) > 1.05 * speed(
        JITTERY, "sync", SimulatedCluster(2)
    )


def test_paces_with_less_waiting_are_faster() -> None:
    speeds = [speed(JITTERY, pace, SimulatedCluster(100)) for pace in ("sync", "bounded:1", "bounded:8", "async")]
    assert speeds == sorted(speeds)
    assert speed(JITTERY, "bounded:0", SimulatedCluster(100)) == pytest.approx(speeds[0], rel=1e-9)


@pytest.mark.parametrize(("pace", "share"), [("sync", 1 / 3), ("bounded:4", 1 / 3), ("async", 0.98 + 0.02 / 3)])
def test_stragglers_slow_all_workers_except_in_async(pace: str, share: float) -> None:
    found = simulate_training(
        EVEN, parse_pace(pace), SimulatedCluster(100, straggler_fraction=0.02, straggler_slowdown=3.0)
    )
    assert found.efficiency == pytest.approx(share, rel=1e-9)
    assert found.lost_to_stragglers == pytest.approx(1 - share, rel=1e-9)


def test_simulation_is_reproducible_with_seed() -> None:
    first, again, other = (speed(JITTERY, "sync", SimulatedCluster(10), seed) for seed in (1, 1, 2))
    assert first == again != other
