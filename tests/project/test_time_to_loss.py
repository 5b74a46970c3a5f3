"""Claims that the figures of ``benchmarks.time_to_loss`` rest on."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from benchmarks.harness.loss_comparison import LossComparison, Row
from benchmarks.harness.speedup_arithmetic import search_lr, steps_to_reach
from benchmarks.harness.trials import Cluster, Method, Outcome, ResultFile, Trial


@pytest.mark.parametrize("first_lr", [1 / 32, 1, 64])
def test_lr_search_finds_best_rate_from_below_and_from_divergence(first_lr: float) -> None:
    assert search_lr(lambda lr: math.inf if lr > 2 else abs(math.log(lr / 1.1)), first_lr) == 1


@pytest.mark.parametrize("steps", [1, 37, 200, 400, 1000])
def test_steps_to_reach_inverts_logarithmic_loss(steps: int) -> None:
    assert steps_to_reach(-math.log(steps), lambda n: -math.log(n), 400) == pytest.approx(steps)


def test_searches_end_without_solution() -> None:
    assert steps_to_reach(math.inf, lambda n: 1 / n, 400) == 0
    with pytest.raises(ArithmeticError, match="does not reach"):
        steps_to_reach(0, lambda n: 1 / n, 400)
    with pytest.raises(ArithmeticError, match="learning rate"):
        search_lr(lambda _: math.inf, 1)


def outcome_by_formula(trial: Trial) -> Outcome:
    """A step takes 2 s, and the first 100 s more. paceline gets half as much from a sample."""
    samples = trial.num_steps * trial.batch_size * len(trial.cluster.speeds)
    loss = abs(math.log(trial.lr / 0.8)) - math.log(samples / 2 if trial.method.library == "paceline" else samples)
    return Outcome(trial, [(trial.num_steps, loss)], [0, *range(102, 102 + 2 * trial.num_steps, 2)])


@pytest.mark.parametrize("use_worker_batch", [False, True])
@pytest.mark.parametrize(("kind", "speedup"), [("alone", 1), ("limit", 5 / 3), ("ddp", 3 / 2), ("paceline", 600 / 900)])
def test_speedup_is_time_alone_over_time_of_row(kind: str, speedup: float, use_worker_batch: bool) -> None:
    comparison = LossComparison(
        "", "cnn", Cluster((3, 1, 1), 1.0, 1e6), 400, outcome_by_formula, None, use_worker_batch
    )
    score = comparison.score(Row(kind, {}), seed=1)
    assert (score.lr, score.speedup) == pytest.approx((0.8, speedup))


def test_result_file_keeps_latest_outcome_of_trial(tmp_path: Path) -> None:
    trial, path = Trial("cnn", Method("ddp", (("rank", "2"),)), Cluster((1, 1)), 8, 12, 0.1, 0), tmp_path / "results"
    for losses in ([(8, 2.0)], []):
        ResultFile(path).append(Outcome(trial, losses, []))
    assert ResultFile(path).outcomes[trial].loss == math.inf
