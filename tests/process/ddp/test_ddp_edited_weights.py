"""An unchanged script that edits its weights between steps makes each edit once through a restart, or is warned."""

from __future__ import annotations

import signal

import pytest

from tests.support.ddp.commands import Oracle, assert_finished, copy_script
from tests.support.ddp.outcomes import assert_close, read_outcome
from tests.support.processes import pause_points
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import CommandResult, Runner, RunningCommand, await_death, open_pids

pytestmark = [pytest.mark.timeout(400), pytest.mark.slow]

SCRIPT = "edited_weights.py"
WARNING = "may differ from an uninterrupted run in its weights"
LONG_CASES = [
    ("one", "error", "--workers=2"),
    ("one", "step_limit", "--workers=1"),
    ("both", "launcher", "--workers=2"),
    ("both", "worker", "--workers=2"),
    ("each", "ctrl_c", "--workers=2"),
    ("each", "launcher", "--hosts=localhost:2"),
    ("critic", "ctrl_c", "--workers=2"),
]


def train_through_fault(runner: Runner, kind: str, fault: str, *options: str) -> CommandResult:
    """``fault``: ``worker`` and ``launcher`` kill that process."""

    def start(*more_options: str, faults: str = "") -> RunningCommand:
        return runner.start_run(SCRIPT, *options, *more_options, args=[kind], FAULTS=faults)

    copy_script(runner.cwd, SCRIPT)
    if fault == "worker":
        return start(faults="0:before_step:7").end()
    if fault == "step_limit":
        return resume_run(runner, start("--steps=7", "--checkpoint-every=7").end(), "--steps=1000")
    if fault == "error":
        failed = runner.start_run(
            SCRIPT, *options, "--checkpoint-every=100", "--restarts=0", args=[kind], FAIL="1"
        ).end()
        assert "AssertionError" in failed.err
        return resume_run(runner, failed)
    pause_points.prepare(runner, [7])
    running = start("--checkpoint-every=5", faults="0:before_step:7:pause")
    with pause_points.paused_at(runner, running, 7) as events:
        if fault == "ctrl_c":
            running.signal(signal.SIGINT)
            events.wait_for_output("stopping after this step")
        else:
            events.wait_for_output(" saved in ")
            descendants = open_pids(running.descendant_pids())
            running.signal(signal.SIGKILL)
            await_death(descendants)
    return resume_run(runner, running.end())


@pytest.mark.parametrize(
    ("kind", "fault", "workers"),
    [("one", "launcher", "--workers=2"), *(pytest.param(*case, marks=pytest.mark.long) for case in LONG_CASES)],
)
def test_edited_weights_match_torchrun(kind: str, fault: str, workers: str, runner: Runner, oracle: Oracle) -> None:
    ended = train_through_fault(runner, kind, fault, workers)
    assert ended.code == 0, ended.err
    assert_close(read_outcome(runner.cwd), oracle(f"{SCRIPT} {kind}", int(workers[-1])))
    assert WARNING not in ended.err


@pytest.mark.long
def test_edited_weights_resume_exactly_with_local_steps(runner: Runner) -> None:
    options = ("--workers=2", "--pace=local:3")
    assert train_through_fault(runner, "one", "launcher", *options).code == 0
    resumed = read_outcome(runner.cwd)
    assert_finished(runner.start_run(SCRIPT, *options, args=["one"]).end(), "0:before_step:7:pause")
    assert_close(resumed, read_outcome(runner.cwd))


@pytest.mark.long
def test_edit_before_other_optimizers_step_gets_warning_after_kill(runner: Runner) -> None:
    ended = train_through_fault(runner, "each", "worker", "--workers=2")
    assert ended.code == 0, ended.err
    assert ended.err.count(WARNING) == 1
