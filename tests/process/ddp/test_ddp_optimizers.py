"""Compiled and custom optimizers of an unchanged script end as under torchrun, or are refused with the reason."""

from __future__ import annotations

import pytest

from tests.support.ddp.commands import Oracle, assert_finished, assert_matches_torchrun, assert_refused, start_paceline
from tests.support.ddp.outcomes import assert_close, read_outcome
from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.timeout(400), pytest.mark.slow]

LONG_CASES = [
    ("compiled_all", 2),
    ("compiled_method", 2),
    ("flag", 2),
    ("master", 2),
    ("collective", 1),
    ("unfreeze", 2),
    ("stacked", 1),
]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "num_ranks"),
    [
        ("compiled", 2),
        ("stacked", 2),
        ("windowed", 1),
        *(pytest.param(*case, marks=pytest.mark.long) for case in LONG_CASES),
    ],
)
def test_optimizer_matches_torchrun_through_resume(kind: str, num_ranks: int, runner: Runner, oracle: Oracle) -> None:
    command = f"optimizer_loop.py {kind}"
    stopped = start_paceline(runner, command, "--steps", "7", "--checkpoint-every", "7", num_ranks=num_ranks).end()
    assert stopped.code == 0, stopped.err
    assert stopped.summary["steps"] == 7, stopped.err
    assert "warning:" not in stopped.out + stopped.err, stopped.err
    resumed = resume_run(runner, stopped, "--steps", "1000")
    assert resumed.code == 0, resumed.err
    assert_matches_torchrun(resumed, oracle(command, num_ranks))


@pytest.mark.long
def test_barrier_gives_16_bit_model_the_averaged_master_weights(runner: Runner) -> None:
    ended = start_paceline(runner, "optimizer_loop.py master_barrier", "--pace", "local:5").end()
    assert ended.code == 0, ended.err
    first, second = read_outcome(runner.cwd).ranks
    assert first["parameters"] == second["parameters"]


def test_collective_in_local_step_trains_with_warning(runner: Runner) -> None:
    ended = start_paceline(runner, "optimizer_loop.py collective", "--pace", "local:2").end()
    assert ended.code == 0, ended.err
    assert ended.err.count("Gathering uses torch.distributed in its step") == 1


def test_collective_in_step_needs_torch_groups(runner: Runner) -> None:
    ended = start_paceline(runner, "optimizer_loop.py collective", "--process-groups", "paceline").end()
    assert_refused(ended, "Gathering uses torch.distributed in its step", fix="--process-groups torch")


def test_own_optimizer_of_only_worker_returns_to_checkpoint_after_kill(runner: Runner, oracle: Oracle) -> None:
    command, faults = "optimizer_loop.py windowed", "0:before_step:7"
    ended = start_paceline(runner, command, "--checkpoint-every", "5", faults=faults, num_ranks=1).end()
    assert_finished(ended, faults)
    assert "the run continues from the checkpoint of step 5" in ended.err
    assert_close(read_outcome(runner.cwd), oracle(command, 1))


def test_unshareable_state_is_refused_with_pace_that_works(runner: Runner) -> None:
    assert_refused(
        start_paceline(runner, "optimizer_loop.py windowed").end(), "workers cannot share", fix="--pace local:8"
    )
    ended = start_paceline(runner, "optimizer_loop.py windowed", "--pace", "local:8").end()
    assert ended.code == 0, ended.err
