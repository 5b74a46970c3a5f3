"""Unchanged scripts end with the weights, results and files that they have under torchrun, also after kills.

To run one case and keep its files: ``python -m tests.support.ddp --help``.
"""

from __future__ import annotations

import random

import pytest

from tests.support.ddp.commands import (
    LIBRARY_SCRIPTS,
    TORCH_SCRIPTS,
    Oracle,
    assert_finished,
    assert_matches_torchrun,
    start_paceline,
)
from tests.support.ddp.outcomes import assert_close, assert_equal_parameters_on_all_ranks, read_outcome
from tests.support.processes.runner import Runner

pytestmark = pytest.mark.timeout(400)

SCRIPTS = [*TORCH_SCRIPTS, *LIBRARY_SCRIPTS]
PLACES = ["start:0", "backward:17", "before_step:17", "after_step:17", "evaluation:17", "save:17", "end:0"]
# Rank 0 evaluates and saves. The other scripts get each place on one rank only, since libraries start slowly.
SINGLE_KILLS = [
    *(("ddp_loop.py", f"{rank}:{place}") for rank in (0, 1) for place in PLACES),
    *(
        (script, f"{int(place.startswith(('start', 'before_step')))}:{place}")
        for script in SCRIPTS
        for place in PLACES
        if script != "ddp_loop.py"
    ),
]
BOUNDARY_KILLS = [
    ("ddp_loop.py", "0:evaluation_alone:12"),  # decides the best model
    ("ddp_loop.py", "0:evaluation_alone:24"),  # must keep the best model of an earlier epoch
    ("ddp_loop.py", "0:backward:0"),
    ("ddp_loop.py", "1:after_step:24"),  # an epoch's last step
    ("ddp_loop.py", "0:backward:24"),  # an epoch's first step
    ("ddp_loop.py", "0:after_step:48"),  # the run's last step
    ("ddp_loop.py", "0:save:48"),
    ("endless_loop.py", "0:after_step:30"),  # the first optimizer's last step
    ("endless_loop.py", "1:backward:30"),
    ("endless_loop.py", "0:before_step:41"),
    ("trainer.py", "0:save:40"),  # early stopping has just decided
    ("lightning_module.py", "0:after_step:41"),
]


@pytest.mark.parametrize("faults", ["", "1:backward:17", "0:save:17"])
def test_ddp_loop_matches_torchrun(faults: str, runner: Runner, oracle: Oracle) -> None:
    ended = start_paceline(runner, "ddp_loop.py", faults=faults).end()
    assert_matches_torchrun(ended, oracle("ddp_loop.py"), faults)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(("argument", "faults"), [("", "0:after_step:17"), ("hidden", "1:after_step:10")])
def test_read_gradients_augmentations_and_exchanged_files_match_torchrun(
    argument: str, faults: str, runner: Runner, oracle: Oracle
) -> None:
    script = f"gradients_and_files.py {argument}"
    assert_matches_torchrun(start_paceline(runner, script, faults=faults).end(), oracle(script), faults)


@pytest.mark.long
def test_kill_after_deletion_of_exchanged_files_restarts_all_ranks(runner: Runner, oracle: Oracle) -> None:
    ended = start_paceline(runner, "gradients_and_files.py", faults="1:after_step:8").end()
    assert "which is gone; the run continues from the start" in ended.err, ended.err
    assert_close(read_outcome(runner.cwd).ranks, oracle("gradients_and_files.py").ranks)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("script", LIBRARY_SCRIPTS)
def test_library_script_with_kill_matches_torchrun(script: str, runner: Runner, oracle: Oracle) -> None:
    faults = "0:backward:29"
    ended = start_paceline(runner, script, faults=faults).end()
    assert_matches_torchrun(ended, oracle(script), faults)
    if script.startswith(("trainer", "lightning_module")):
        assert any(name.startswith(("eval_", "validation_")) for name in ended.summary["values"])


@pytest.mark.long
@pytest.mark.parametrize("script", [script for script in SCRIPTS if script != "ddp_loop.py"])
def test_undisturbed_script_matches_torchrun(script: str, runner: Runner, oracle: Oracle) -> None:
    assert_matches_torchrun(start_paceline(runner, script).end(), oracle(script))


@pytest.mark.long
@pytest.mark.parametrize(("script", "faults"), SINGLE_KILLS + BOUNDARY_KILLS)
def test_single_kill_matches_torchrun(script: str, faults: str, runner: Runner, oracle: Oracle) -> None:
    assert_matches_torchrun(start_paceline(runner, script, faults=faults).end(), oracle(script), faults)


@pytest.mark.long
@pytest.mark.parametrize(
    "faults",
    [
        pytest.param("0:backward:17,1:backward:17", id="same_step"),
        pytest.param("0:after_step:17,0:backward:17", id="same_rank_in_a_row"),
        pytest.param("1:backward:17,0:after_step:19", id="one_rank_after_another"),
    ],
)
@pytest.mark.parametrize("script", TORCH_SCRIPTS)
def test_two_kills_match_torchrun(script: str, faults: str, runner: Runner, oracle: Oracle) -> None:
    assert_matches_torchrun(start_paceline(runner, script, faults=faults).end(), oracle(script), faults)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_kills_at_random_instructions_match_torchrun(seed: int, runner: Runner, oracle: Oracle) -> None:
    """The delays reach into the gradient norm, the push, the update of a shard, snapshots and collectives."""
    draw = random.Random(seed)
    faults = ",".join(
        f"{draw.randrange(2)}:{draw.choice(['backward', 'before_step'])}:{step}:{draw.randrange(1, 2500)}"
        for step in range(2, 42, 3)
    )
    ended = start_paceline(runner, "ddp_loop.py", "--restarts", "20", faults=faults).end()
    assert_matches_torchrun(ended, oracle("ddp_loop.py"), faults)


@pytest.mark.long
@pytest.mark.parametrize("faults", ["", "2:backward:17", "0:evaluation:17"])
def test_three_workers_match_torchrun(faults: str, runner: Runner, oracle: Oracle) -> None:
    ended = start_paceline(runner, "ddp_loop.py", faults=faults, num_ranks=3).end()
    assert_matches_torchrun(ended, oracle("ddp_loop.py", num_ranks=3), faults)


@pytest.mark.long
@pytest.mark.parametrize("faults", ["", "1:after_step:5,1:after_step:14"])
def test_grad_scaler_overflow_on_one_rank_matches_torchrun(faults: str, runner: Runner, oracle: Oracle) -> None:
    ended = start_paceline(runner, "grad_scaler.py", faults=faults).end()
    assert_matches_torchrun(ended, oracle("grad_scaler.py"), faults)


@pytest.mark.long
@pytest.mark.parametrize("faults", ["", "0:after_step:35,1:after_step:66"])
def test_buffer_changed_through_data_matches_torchrun(faults: str, runner: Runner, oracle: Oracle) -> None:
    assert_finished(start_paceline(runner, "codebook.py", faults=faults).end(), faults)
    assert_close(read_outcome(runner.cwd), oracle("codebook.py"))


@pytest.mark.long
@pytest.mark.parametrize("faults", ["0:after_step:17", "1:backward:17"])
@pytest.mark.parametrize("script", ["ddp_loop.py", "endless_loop.py", "gan.py", "accelerate_loop.py"])
def test_local_pace_with_kill_keeps_counters_and_file_names(
    script: str, faults: str, runner: Runner, oracle: Oracle
) -> None:
    """The other scripts name their checkpoints after the best evaluation, which depends on the pace."""
    assert_finished(start_paceline(runner, script, "--pace", "local:4", faults=faults).end(), faults)
    outcome, expected = read_outcome(runner.cwd), oracle(script)
    assert (outcome.counters, outcome.names) == (expected.counters, expected.names)
    if script != "endless_loop.py":  # it ends between two averages, without a loader or a barrier
        assert_equal_parameters_on_all_ranks(outcome)


@pytest.mark.long
@pytest.mark.parametrize("num_epochs", [30, 1])
def test_replacement_repeats_fewer_than_half_of_steps(num_epochs: int, runner: Runner, oracle: Oracle) -> None:
    command, faults = f"many_steps.py {num_epochs}", "1:after_step:550"
    assert_matches_torchrun(start_paceline(runner, command, faults=faults).end(), oracle(command), faults)
    replacement_forwards, killed_forwards = sorted(path.stat().st_size for path in runner.cwd.glob("forwards-1-*"))
    assert killed_forwards >= 550
    assert replacement_forwards < 600 / 2
