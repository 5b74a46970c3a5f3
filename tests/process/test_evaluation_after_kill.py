"""The sums after an evaluation have each sample once although a worker dies, or a warning says that they do not."""

from __future__ import annotations

import pytest

from tests.support.processes.evaluating_script import EVALUATING_SCRIPT, WHOLE_RESULT, distinct_results
from tests.support.processes.runner import CommandResult, Runner

LOST = "--restarts 0 --min-workers 1"
CASES_IN_CI = [("--workers 3", "0 within"), (LOST, "1 after")]
FURTHER_CASES = [
    ("", "1 training"),
    ("", "0 after"),
    ("", "1 after-sum"),
    ("", "1 training same"),
    (LOST, "0 within same"),
    (LOST, "1 after same"),
    ("", "0 training list"),
    ("", "1 late"),
    ("", "0 late same"),
    ("--workers 3", "2 training"),
    ("--pace async:3", "1 within"),
    ("--balance", "1 within same"),
    ("--servers 1", "1 within"),
    (f"--workers 3 {LOST}", "1 training"),
    (f"--workers 3 {LOST}", "0 after"),
    *(
        (f"--pace {pace} {options}", arguments)
        for pace in ("async", "bounded:4", "local:3", "quorum:2")
        for options, arguments in (("", "1 training"), ("", "0 within"), (LOST, "1 within"), (LOST, "0 after"))
    ),
]


def run_script(runner: Runner, options: str, arguments: str) -> CommandResult:
    workers = () if "--workers" in options else ("--workers", "2")
    ended = runner.run(EVALUATING_SCRIPT, *workers, *options.split(), args=arguments.split())
    assert ended.code == 0, ended.err
    return ended


@pytest.mark.parametrize(
    ("options", "arguments"),
    [pytest.param(*case, marks=pytest.mark.slow) for case in CASES_IN_CI]
    + [pytest.param(*case, marks=pytest.mark.long) for case in FURTHER_CASES],
)
def test_evaluation_has_each_sample_once(options: str, arguments: str, runner: Runner) -> None:
    ended = run_script(runner, options, arguments)
    assert distinct_results(ended.cwd) == {WHOLE_RESULT}, ended.err
    assert "samples of the evaluation" not in ended.err
    assert ("had collected in its training loop" in ended.err) == (LOST in options)


@pytest.mark.parametrize(
    ("options", "arguments"),
    [
        pytest.param(f"{LOST} --data own", "1 after", marks=pytest.mark.long),
        pytest.param(LOST, "1 after grad", marks=pytest.mark.long),
        pytest.param("", "1 training grad", marks=pytest.mark.long),
        pytest.param("", "1 training break", marks=pytest.mark.long),
        pytest.param(LOST, "1 after-sum", marks=pytest.mark.slow),
    ],
)
def test_incomplete_sum_warns(options: str, arguments: str, runner: Runner) -> None:
    ended = run_script(runner, options, arguments)
    assert len({count for count, *_ in distinct_results(ended.cwd)}) > 1
    assert "in epoch 2, run.sum(int) at train.py:28 lacks samples of the evaluation before it: worker 1" in ended.err


@pytest.mark.long
def test_length_taken_before_longer_loop_warns(runner: Runner) -> None:
    ended = run_script(runner, "", "1 training len")
    assert distinct_results(ended.cwd) == {WHOLE_RESULT}
    assert "gets more batches of loader 1 than len(loader) was before the loop" in ended.err
