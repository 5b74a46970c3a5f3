"""Jobs of the soak with two faults that once went wrong. ``make soak`` runs many more."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.two_faults.plans import Fault, JobPlan
from tests.support.two_faults.runs import check_samples, list_problems, run_plan


@pytest.mark.slow
def test_leased_epoch_has_same_batches_after_larger_resume(tmp_path: Path) -> None:
    """The checkpoints are at the ends of epochs, whose last samples are cut into one batch for each worker."""
    faults = Fault("kill_launcher", 3, place="after_epoch", epoch=1), Fault("kill_launcher", 3, place="after_epoch")
    plan = JobPlan(assign="lease", steps=4, shards="short_batch", schedule="epoch", checkpoint_every=4, faults=faults)
    assert list_problems(plan, run_plan(plan, tmp_path), None) == []


STOP_IN_SECOND_EPOCH = Fault("ctrl_c", 2, epoch=1, num_visits_before=1)
STOP_AT_EPOCH_END = Fault("kill_launcher", 2, place="after_epoch", epoch=1)
KILL_BETWEEN_EPOCHS = Fault("kill_all", 2, place="after_epoch")
SCHEDULE_PLANS = {
    "kill_after_resume": JobPlan(faults=(STOP_IN_SECOND_EPOCH, Fault("kill_all", 2, place="after_step"))),
    "resume_with_leases": JobPlan(assign="lease", shards="drop_last", faults=(STOP_AT_EPOCH_END, STOP_AT_EPOCH_END)),
    "two_schedulers": JobPlan(schedule="both", shards="drop_last", faults=(KILL_BETWEEN_EPOCHS, KILL_BETWEEN_EPOCHS)),
    "two_schedulers_per_step": JobPlan(
        schedule="both", batches_per_step=4, faults=(STOP_AT_EPOCH_END, KILL_BETWEEN_EPOCHS)
    ),
    "join_and_kill": JobPlan(shards="drop_last", faults=(Fault("scale_up", 3, epoch=1), Fault("kill_all", 3, rank=2))),
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("name", SCHEDULE_PLANS)
def test_schedule_survives_two_faults(name: str, tmp_path: Path) -> None:
    plan = SCHEDULE_PLANS[name]
    assert list_problems(plan, run_plan(plan, tmp_path), None) == []


SHORT_SHARD_FAULTS = {
    "join": Fault("scale_up", 3, place="after_scheduler", awaits_join=True),
    "resume": Fault("ctrl_c", 3),
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("name", SHORT_SHARD_FAULTS)
def test_first_shard_without_step_counts_as_training(name: str, tmp_path: Path) -> None:
    """After the run's first step, three workers share six batches."""
    faults = (SHORT_SHARD_FAULTS[name],)
    plan = JobPlan(steps=6, accumulated=3, remainder="step_after_loop", schedule="epoch", evaluates=True, faults=faults)
    outcome = run_plan(plan, tmp_path)
    assert list_problems(plan, outcome, None) == []
    assert not any("does not train" in text for text in outcome.warnings)


# Only worker 0 has a seventh batch, and steps after the loop.
LEFTOVER_PLAN = JobPlan(steps=7, accumulated=3, remainder="step_after_loop", shards="drop_last", schedule="epoch")


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("evaluates", [False, True])
@pytest.mark.parametrize("pace", ["sync", "local:2", "async"])
def test_stop_in_step_after_loop_keeps_schedules(pace: str, evaluates: bool, tmp_path: Path) -> None:
    stop = Fault("ctrl_c", 2, place="before_leftover_step", epoch=1)
    plan = replace(LEFTOVER_PLAN, pace=pace, evaluates=evaluates, faults=(stop,))
    assert list_problems(plan, run_plan(plan, tmp_path), None) == []


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("schedule", ["epoch", "both"])
def test_joiner_without_batch_stops_with_others_after_loop(schedule: str, tmp_path: Path) -> None:
    """Its dummy batch leads the new worker to the step that the others have just taken."""
    join = Fault("scale_up", 3, place="after_scheduler", epoch=2, num_visits_before=4, awaits_join=True)
    faults = join, Fault("ctrl_c", 3, place="before_leftover_step")
    plan = replace(LEFTOVER_PLAN, shards="even", schedule=schedule, faults=faults)
    assert list_problems(plan, run_plan(plan, tmp_path), None) == []


def test_oracle_lets_quorum_move_batch_to_next_epoch() -> None:
    plan = JobPlan(pace="quorum:2", accumulated=3)
    assert not list(check_samples(plan, [[0], [2], [1]]))
    assert list(check_samples(plan, [[1], [2], [0]]))
    assert list(check_samples(replace(plan, pace="sync"), [[0], [2], [1]]))
