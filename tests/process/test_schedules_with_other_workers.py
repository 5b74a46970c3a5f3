"""A schedule ends with the training whenever workers join, leave or resume; otherwise the run ends or warns."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.processes.runner import Runner
from tests.support.two_faults.plans import REMAINDERS, SIZED_SCHEDULES, Fault, JobPlan
from tests.support.two_faults.runs import list_problems, run_plan

pytestmark = [pytest.mark.slow, pytest.mark.sampled]
BATCHES = 9  # of each initial worker in an epoch
LOOPS = {"each_batch": {}} | {name: {"accumulated": 2, "remainder": name} for name in REMAINDERS}
CHANGES = {
    "departure": Fault("scale_down", 1, epoch=1),
    "join": Fault("scale_up", 3, place="after_scheduler", epoch=1, awaits_join=True),
    "smaller_resume": Fault("ctrl_c", 1, epoch=1, num_visits_before=3),
    "larger_resume": Fault("ctrl_c", 3, epoch=1, num_visits_before=3),
}


@pytest.mark.parametrize("batch", range(BATCHES))
@pytest.mark.parametrize("epoch", [0, 1])
@pytest.mark.parametrize("loop", ["step_at_last_batch", "each_batch"])
def test_schedule_ends_with_training_after_join_at_any_batch(loop: str, epoch: int, batch: int, tmp_path: Path) -> None:
    """Worker 1 continues first, so it usually notices the join one step later than worker 0."""
    join = Fault("scale_up", 3, rank=1, place="after_scheduler", epoch=epoch, num_visits_before=batch, awaits_join=True)
    plan = JobPlan(steps=BATCHES, schedule="sized_lambda", faults=(join,), **LOOPS[loop])
    assert list_problems(plan, run_plan(plan, tmp_path), None) == []


@pytest.mark.parametrize("schedule", SIZED_SCHEDULES)
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("loop", LOOPS)
def test_schedule_ends_with_training_after_change(loop: str, change: str, schedule: str, tmp_path: Path) -> None:
    plan = JobPlan(steps=BATCHES, schedule=schedule, faults=(CHANGES[change],), **LOOPS[loop])
    assert list_problems(plan, run_plan(plan, tmp_path), None) == []


@pytest.mark.replicas_may_differ
@pytest.mark.parametrize("change", ["join", "larger_resume"])
def test_rate_by_own_count_warns_once(change: str, tmp_path: Path) -> None:
    plan = JobPlan(steps=BATCHES, schedule="counted_by_hand", is_wrapped=False, faults=(CHANGES[change],))
    outcome = run_plan(plan, tmp_path)
    assert sum("too early or too late" in text for text in outcome.warnings) == 1


SIZED_IN_STEPS = """
import subprocess, sys

import torch

import paceline

run = paceline.init()
weight = torch.nn.Parameter(torch.ones(()))
optimizer = torch.optim.SGD([weight], lr=0.1)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(1 - step / 400, 0))
optimizer, loader = run.wrap(optimizer, torch.utils.data.DataLoader(torch.arange(40.0) / 40))
for epoch in range(20):
    for x in loader:
        optimizer.zero_grad()
        (weight * x).square().mean().backward()
        optimizer.step()
        scheduler.step()
        if run.rank == 0 and run.step == 30:
            subprocess.run([sys.executable, "-m", "paceline", "scale", "--workers", "1", run.directory], check=True)
"""


@pytest.mark.parametrize("options", [[], ["--allow-changes"]])
def test_run_ends_if_rate_reaches_zero_early_after_departure(runner: Runner, options: list[str]) -> None:
    ended = runner.run(SIZED_IN_STEPS, "--workers", "2", *options)
    assert ended.err.count("the learning rate has reached 0 before the end of training") == 1
    assert (ended.code == 0) == bool(options), ended.err
    assert options or any(ended.directory.glob("checkpoints/*"))


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("schedule", SIZED_SCHEDULES)
@pytest.mark.parametrize("loop", ["each_batch", "step_at_last_batch"])
def test_schedule_is_resized_after_stop_in_first_step(loop: str, schedule: str, workers: int, tmp_path: Path) -> None:
    stop = Fault("ctrl_c", workers, epoch=0, num_visits_before=0)
    plan = JobPlan(steps=BATCHES, schedule=schedule, faults=(stop,), **LOOPS[loop])
    assert list_problems(plan, run_plan(plan, tmp_path), None) == []


def test_batches_after_last_local_step_count_for_schedule(tmp_path: Path) -> None:
    loop = {"accumulated": 4, "remainder": "global_counter"}
    plan = JobPlan(steps=BATCHES, pace="local:3", schedule="sized_lambda", faults=(CHANGES["departure"],), **loop)
    assert list_problems(plan, run_plan(plan, tmp_path), None) == []


def test_remainder_that_no_worker_has_had_gets_warning(tmp_path: Path) -> None:
    """Three workers get 6 batches of each epoch, which leave no remainder, unlike the 9 of ``len(loader)``."""
    join = Fault("scale_up", 3, rank=1, place="after_scheduler", epoch=0, num_visits_before=1, awaits_join=True)
    plan = JobPlan(steps=BATCHES, schedule="sized_lambda", faults=(join,), **LOOPS["step_at_last_batch"])
    outcome = run_plan(plan, tmp_path)
    is_short = outcome.results[0]["batch_steps"] < outcome.results[0]["schedule_length"]
    assert sum("may lack one step" in text for text in outcome.warnings) == is_short


def test_call_after_replayed_loop_adds_no_step(tmp_path: Path) -> None:
    """The replay's one batch is a remainder, which the real epochs lack."""
    kill = Fault("kill_all", 2, rank=1, place="after_step", epoch=2)
    join = Fault("scale_up", 3, place="after_scheduler", epoch=3, num_visits_before=4, awaits_join=True)
    plan = JobPlan(steps=6, pace="overlap:4", schedule="sized_lambda", faults=(kill, join), **LOOPS["step_after_loop"])
    assert list_problems(plan, run_plan(plan, tmp_path), None) == []
