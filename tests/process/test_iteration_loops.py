"""A restarted script ends like an uninterrupted one, also if its loop is no plain ``for batch in loader``."""

from __future__ import annotations

import os

import pytest

from tests.support.processes.loop_scripts import LOOP_FROM_RUN_STEP, LOOPS, RESULT, SETUP
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import CommandResult, Runner

FAULT_STEPS = [int(step) for step in os.environ.get("FAULT_STEPS", "5,9,13,16").split(",")]


def last_line(ended: CommandResult) -> str:
    assert ended.code == 0, ended.err
    return ended.log(0).splitlines()[-1]


def plan_faults(runner: Runner, kind: str) -> None:
    for step in FAULT_STEPS:
        runner.write(f"{step}.fault", kind)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("loop", LOOPS)
def test_resume_is_bit_exact(loop: str, runner: Runner) -> None:
    expected = last_line(runner.run(SETUP + LOOPS[loop] + RESULT, "--check-first-step", "off"))
    plan_faults(runner, "interrupt")
    ended = runner.run(SETUP + LOOPS[loop] + RESULT)
    for _ in FAULT_STEPS:
        assert (ended.code, "may differ" in ended.err) == (130, False), ended.err
        ended = resume_run(runner, ended)
    assert (last_line(ended), "may differ" in ended.err) == (expected, False), ended.err


@pytest.mark.slow
def test_stop_at_end_of_epoch_saves_variables_if_second_loader_is_read_first(runner: Runner) -> None:
    text = SETUP + LOOPS["two iterators for the length of the shorter"] + RESULT
    expected = last_line(runner.run(text, "--check-first-step", "off"))
    runner.write("9.fault", "interrupt")
    ended = resume_run(runner, runner.run(text))
    assert (last_line(ended), "other values" in ended.out + ended.err) == (expected, False), ended.out


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("loop", [loop for loop in LOOPS if loop != "two steps on each batch"])  # may lose the second
def test_only_worker_ends_with_same_weights_after_kills(loop: str, runner: Runner) -> None:
    expected = last_line(runner.run(SETUP + LOOPS[loop] + RESULT, "--workers", "1"))
    plan_faults(runner, "kill")
    ended = runner.run(SETUP + LOOPS[loop] + RESULT, "--workers", "1", "--restarts", "9")
    assert (last_line(ended), list(runner.cwd.glob("*.fault"))) == (expected, []), ended.err


@pytest.mark.long
# A scheduler that skips a batch keeps its worker's own count, which at async depends on timing.
@pytest.mark.parametrize("pace", ["sync", "local:2", pytest.param("async", marks=pytest.mark.replicas_may_differ)])
@pytest.mark.parametrize(
    "loop", [loop for loop in LOOPS if "reading ahead" in loop or "loader" in loop or "two" in loop or "next" in loop]
)
def test_replacement_counts_like_uninterrupted_worker_or_warns(loop: str, pace: str, runner: Runner) -> None:
    options = "--pace", pace, "--assign", "round_robin", "--check-first-step", "off"
    text = SETUP + LOOPS[loop] + "print(len(history))"  # a replacement's sums lack the other worker's part
    expected = last_line(runner.run(text, *options))
    runner.write("16.fault", "kill")
    ended = runner.run(text, *options)
    assert last_line(ended) == expected or "all its variables" in ended.err, ended.err


@pytest.mark.parametrize(
    ("pace", "optimizers"),
    [
        pytest.param("local:4", 2, marks=pytest.mark.slow),
        pytest.param("local:4", 1, marks=pytest.mark.long),
        pytest.param("sync", 2, marks=pytest.mark.long),
        pytest.param("sync", 1, marks=pytest.mark.long),
    ],
)
def test_loop_from_run_step_resumes_bit_exactly(pace: str, optimizers: int, runner: Runner) -> None:
    arguments = LOOP_FROM_RUN_STEP.format(optimizers=optimizers), "--pace", pace, "--check-first-step", "off"
    expected = last_line(runner.run(*arguments))
    runner.write("stop", "")
    stopped = runner.run(*arguments)
    assert stopped.code == 130, stopped.err
    assert last_line(resume_run(runner, stopped)) == expected
