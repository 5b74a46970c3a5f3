"""Jobs of the soak with two faults that once went wrong. ``make soak`` runs many more."""

from __future__ import annotations

from pathlib import Path

from tests.support.two_faults.plans import Fault, JobPlan
from tests.support.two_faults.runs import list_problems, run_plan


def test_leased_epoch_keeps_its_batches_when_resumed_with_more_workers(tmp_path: Path) -> None:
    """The checkpoints are at the ends of epochs, whose last samples are cut into one batch for each worker."""
    faults = Fault("kill_launcher", 3, place="after_epoch", epoch=1), Fault("kill_launcher", 3, place="after_epoch")
    plan = JobPlan(assign="lease", steps=4, shards="short_batch", schedule="epoch", checkpoint_every=4, faults=faults)
    assert list_problems(plan, run_plan(plan, tmp_path), None) == []
