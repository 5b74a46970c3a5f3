"""A script that reads ``p.grad`` gets torchrun's results, also after restarts, with no gradients in its history."""

from __future__ import annotations

import pytest

from tests.support.ddp.commands import Oracle, assert_finished, assert_matches_torchrun, copy_script, start_paceline
from tests.support.ddp.outcomes import assert_close, read_outcome
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner
from tests.support.released_version import Release

pytestmark = pytest.mark.timeout(400)

DECIDING_SCRIPT = "read_gradients.py accumulate decide"
GRADIENT_BYTES = 5_000_000
STOP = ("--steps", "7", "--checkpoint-every", "7")


@pytest.mark.slow
def test_decisions_and_edits_survive_kills_without_gradients_on_disk(runner: Runner, oracle: Oracle) -> None:
    faults = "1:average:3,0:before_step:6,1:after_step:9"
    ended = start_paceline(runner, DECIDING_SCRIPT, faults=faults).end()
    assert_matches_torchrun(ended, oracle(DECIDING_SCRIPT), faults)
    assert max(int(path.read_text()) for path in runner.cwd.glob("written-*")) < GRADIENT_BYTES


@pytest.mark.long
@pytest.mark.parametrize(("arguments", "num_ranks"), [("copy", 3), ("numpy", 2), ("decide cycle after", 2)])
def test_other_uses_survive_kills(arguments: str, num_ranks: int, runner: Runner, oracle: Oracle) -> None:
    command = f"read_gradients.py {arguments}"
    faults = "1:average:0,0:before_step:6,1:after_step:9"
    ended = start_paceline(runner, command, faults=faults, num_ranks=num_ranks).end()
    assert_matches_torchrun(ended, oracle(command, num_ranks), faults)


@pytest.mark.long
def test_decisions_and_edits_survive_resume(runner: Runner, oracle: Oracle) -> None:
    stopped = start_paceline(runner, DECIDING_SCRIPT, *STOP).end()
    assert_matches_torchrun(resume_run(runner, stopped, "--steps", "100"), oracle(DECIDING_SCRIPT))


@pytest.mark.long
@pytest.mark.parametrize("arguments", ["large", "large decide"])
def test_gradients_in_slots_survive_kills_and_resume(arguments: str, runner: Runner, oracle: Oracle) -> None:
    command = f"read_gradients.py {arguments}"
    faults = "1:average:2,0:before_step:4,1:after_step:6"
    stopped = start_paceline(runner, command, *STOP, faults=faults).end()
    assert "warning:" not in stopped.err
    assert_matches_torchrun(resume_run(runner, stopped, "--steps", "100"), oracle(command), faults)


@pytest.mark.long
@pytest.mark.parametrize("arguments", ["after", "decide cycle after", "numpy after"])
def test_read_after_step_of_checkpoint_matches_torchrun(arguments: str, runner: Runner, oracle: Oracle) -> None:
    command = f"read_gradients.py {arguments}"
    stopped = start_paceline(runner, command, *STOP).end()
    assert_matches_torchrun(resume_run(runner, stopped, "--steps", "100"), oracle(command))


@pytest.mark.long
def test_read_of_large_gradients_after_step_of_checkpoint_is_named(runner: Runner, oracle: Oracle) -> None:
    command = "read_gradients.py large after"
    resumed = resume_run(runner, start_paceline(runner, command, *STOP).end(), "--steps", "100")
    assert_finished(resumed)
    assert "what follows from p.grad" in resumed.err
    actual = read_outcome(runner.cwd).ranks[0]
    expected = oracle(command).ranks[0]
    del actual["norms"][13], expected["norms"][13]  # the second norm of step 7
    assert_close(actual, expected)


@pytest.mark.long
def test_history_with_gradients_of_released_version_resumes(release: Release, runner: Runner, oracle: Oracle) -> None:
    script = "read_gradients.py"
    copy_script(runner.cwd, script)
    stopped = runner.start_run(script, "--workers", "2", *STOP, PYTHONPATH=str(release("0.4.0"))).end()
    assert_finished(resume_run(runner, stopped, "--steps", "100"))
    assert_close(read_outcome(runner.cwd), oracle(script))
