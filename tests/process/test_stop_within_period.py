"""Ctrl-C stops after the current step at every pace, and loses no step of an optimizer or a scheduler."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.processes.runner import Runner
from tests.support.processes.two_optimizers import (
    assert_each_sample_and_step_counts_once,
    assert_first_checkpoint_resumes_exactly,
    train,
)

slow = partial(pytest.param, marks=pytest.mark.slow)
long = partial(pytest.param, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("script", "options", "stops"),
    [
        slow("wrap", "local:8:nesterov", (11,)),
        slow("ddp", "local:8:nesterov", (11,)),
        long("wrap", "local:8:nesterov", (1, 3, 16, 20, 40)),
        long("ddp", "local:8:nesterov", (1, 3, 16, 20, 22)),
        long("wrap", "local:8:nesterov --servers 1", (31,)),
        slow("wrap", "overlap:5", (9, 20)),
        long("doubled", "overlap:4:1", (5, 7, 10)),
        slow("late", "overlap:5", (12,)),
        long("late", "local:8:nesterov", (11,)),
        long("late", "sync", (11,)),
        long("wrap", "overlap:5", (1, 5, 6, 40)),
        long("ddp", "overlap:5", (4, 10, 20, 21)),
        long("wrap", "overlap:5 --servers 1", (9, 15)),
        long("ddp", "sync", (11,)),
        slow("wrap", "overlap:5:1 --scale-lr auto", (12, 20)),
        long("ddp", "local:8 --scale-lr auto", (11, 16)),
        long("wrap", "sync --scale-lr auto", (11,)),
    ],
    ids=str,
)
def test_resume_is_bit_exact(script: str, options: str, stops: tuple[int, ...], runner: Runner) -> None:
    run = partial(train, runner.paceline, runner.cwd, script, f"--workers 2 --pace {options}")
    assert run(stops=stops) == run()


@pytest.mark.long
@pytest.mark.parametrize("step", [10, 20])
@pytest.mark.parametrize("script", ["wrap", "ddp"])
def test_checkpoint_at_overlap_has_unsent_changes(script: str, step: int, runner: Runner) -> None:
    options = f"--workers 2 --pace overlap:5 --checkpoint-every {step}"
    assert_first_checkpoint_resumes_exactly(runner.paceline, runner.cwd, script, options)


@pytest.mark.long
@pytest.mark.parametrize("script", ["wrap", "ddp"])
def test_death_before_average_at_end_of_loop_costs_only_own_last_period(script: str, runner: Runner) -> None:
    kill = runner.write("kill-after-20", "")
    first, second = train(runner.paceline, runner.cwd, script, "--workers 2 --pace overlap:5")
    assert not kill.exists()
    assert (first["weights"], first["steps"], second["steps"]) == (second["weights"], 40, 40)
    for counts in first["counts"]:  # each epoch adds 0.5, or 1 in an average of one worker
        assert 0 < sum(count < 1 for count in counts) <= 5
        assert script == "wrap" or max(counts) == 1


@pytest.mark.long
def test_replacement_continues_period_of_checkpoint(runner: Runner) -> None:
    run = partial(train, runner.paceline, runner.cwd, "ddp", "--workers 2 --pace local:8:nesterov")
    kill = runner.write("kill-13", "")
    counts = run(stops=(11,))[0]["counts"]
    assert not kill.exists()
    assert counts == run()[0]["counts"]


@pytest.mark.parametrize("pace", [slow("async:8"), long("async"), long("bounded:1")])
def test_async_stop_loses_no_step(pace: str, runner: Runner) -> None:
    options = f"--workers 2 --assign round_robin --pace {pace}"
    assert_each_sample_and_step_counts_once(train(runner.paceline, runner.cwd, "wrap", options, stops=(11,)))


@pytest.mark.long
@pytest.mark.parametrize("pace", ["local:8", "overlap:11"])
@pytest.mark.parametrize(
    ("resume", "expected"), [("--workers 1", [1.5] * 22 + [2.0] * 18), ("--pace sync", [1.0] * 40)]
)
def test_other_run_resumes_from_early_average(pace: str, resume: str, expected: list[float], runner: Runner) -> None:
    """Each epoch adds 1 / (number of workers) to a sample's count."""
    results = train(runner.paceline, runner.cwd, "wrap", f"--workers 2 --pace {pace}", stops=(11,), resume=resume)
    assert results[0]["counts"] == [expected] * 2
