"""Claims that the figures of ``benchmarks.time_to_loss`` and ``benchmarks.final_model`` rest on."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks import two_hosts
from benchmarks.harness.loss_comparison import LossComparison, Row
from benchmarks.harness.speedup_arithmetic import interpolate_fraction, search_lr, steps_to_reach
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
    """The start takes 100 s, a step 2 s, an evaluation 5 s and the end 10 s. paceline gets half as much from a sample.
    The best rate is 0.8 for the script's batch, and grows with the batch of one process."""
    samples = trial.num_steps * trial.batch_size * len(trial.cluster.speeds)
    loss = abs(math.log(trial.lr / (0.8 * trial.batch_size / 6)))
    loss -= math.log(samples / 2 if trial.method.library == "paceline" else samples)
    times_s = [100 + 2 * step for step in range(trial.num_steps + 1)]
    times_s[-1] += 5 * (trial.num_evaluations - 1)
    return Outcome(trial, [(trial.num_steps, loss)], times_s, [5] * trial.num_evaluations, times_s[-1] + 15)


@pytest.mark.parametrize(
    ("kind", "lr", "speedup", "steps_speedup"),
    [
        ("alone", 0.8, 1, 1),
        ("limit", 3.2, (130 + 3200) / (115 + 800), 4),
        ("ddp", 3.2, (130 + 3200) / (130 + 800), 4),
        ("paceline", 0.8, (130 + 1600) / (130 + 800), 2),
    ],
)
def test_speedup_is_whole_time_alone_over_whole_time_of_row(
    kind: str, lr: float, speedup: float, steps_speedup: float
) -> None:
    comparison = LossComparison("", "cnn", Cluster((1, 1, 1, 1), 1.0, 1e6), 400, outcome_by_formula)
    score = comparison.score(Row(kind, {}), seed=1)
    assert (score.lr, score.speedup, score.steps_speedup) == pytest.approx((lr, speedup, steps_speedup))


def test_paceline_gets_rate_of_machine_alone_without_search() -> None:
    trials = []
    cluster = Cluster((1, 1), 1.0, 1e6)
    comparison = LossComparison(
        "", "cnn", cluster, 400, lambda trial: outcome_by_formula(trials.append(trial) or trial)
    )
    comparison.score(Row("paceline", {}), seed=0)
    assert [trial.lr for trial in trials if trial.method.library == "paceline"] == [0.8]


@pytest.mark.parametrize("fraction", [0.3, 0.6, 0.75, 0.9, 1.1])
def test_efficiency_is_exact_if_loss_falls_with_logarithm_of_samples(fraction: float) -> None:
    curve = {each: 2 - math.log(each) for each in (0.5, 0.75, 1.0)}
    assert interpolate_fraction(curve, 2 - math.log(fraction)) == pytest.approx(fraction)


def test_efficiency_uses_enclosing_points_of_falling_curve() -> None:
    assert interpolate_fraction({0.25: 9.0, 0.5: 3.0, 1.0: 2.0}, 6.0) == pytest.approx(0.125**0.5)
    with pytest.raises(ArithmeticError, match="does not fall"):
        interpolate_fraction({0.5: 2.0, 1.0: 2.1}, 2.0)


def test_two_hosts_are_compared_with_steps_that_one_host_needs_for_their_loss(tmp_path: Path) -> None:
    """In ``outcome_by_formula``, two hosts need as many steps as one for a loss, so they gain no time."""
    results = ResultFile(tmp_path / "results")
    plain = Trial(two_hosts.MODEL, Method("alone"), Cluster((1,)), 400, 16, 0.1, 0)
    both = Method("paceline", (("auto", "1"), ("precision", "fp32"))), Cluster((1, 1), bits_per_s=1e8, cores=(0, 1))
    one_worker = Method("paceline", (("workers", "1"), ("precision", "fp32")))
    for trial in (
        replace(plain, num_steps=200),
        *(
            replace(plain, method=replace(method, uses_trainer=core == 1), cluster=Cluster((1,), cores=(core,)))
            for method in (plain.method, one_worker)
            for core in (0, 1)
        ),
        replace(plain, method=both[0], cluster=both[1], num_steps=200),
    ):
        results.append(outcome_by_formula(trial))
    result = two_hosts.Comparison(results, (0, 1), 0.1, is_verbose=False).compare(400, "wrap", "fp32", 1e8, seed=0)
    assert result[:4] == pytest.approx((915 / 515, 1, 1, 1))


def test_result_file_keeps_latest_outcome_of_trial(tmp_path: Path) -> None:
    trial, path = Trial("cnn", Method("ddp", (("rank", "2"),)), Cluster((1, 1)), 8, 12, 0.1, 0), tmp_path / "results"
    for losses in ([(8, 2.0)], []):
        ResultFile(path).append(Outcome(trial, losses, [], [], 0))
    assert ResultFile(path).outcomes[trial].loss == math.inf
