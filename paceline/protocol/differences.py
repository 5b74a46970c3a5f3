"""Describes a difference between workers that a comparison has proved, and decides whether it ends the run."""

from __future__ import annotations

from dataclasses import dataclass

from paceline.config import Job
from paceline.errors import format_warning
from paceline.protocol.messages import ProcessFailed


@dataclass(frozen=True)
class Difference:
    what: str
    why: str
    fix: str
    may_be_right: bool = False  # True if a correct script can have this difference too

    def ends_run(self, job: Job) -> bool:
        """False for an unchanged script, whose ranks would differ in the same way under torchrun."""
        return not (self.may_be_right or job.is_ddp_script or job.allow_changes)

    def as_failure(self, job: Job) -> ProcessFailed:
        option = "PACELINE_ALLOW_CHANGES=1" if job.engine == "torchrun" else "--allow-changes"
        return ProcessFailed("ConfigError", self.what, self.why, f"{self.fix}; to train anyway: {option}")

    def as_warning(self) -> str:
        return format_warning(self.what, why=self.why, fix=self.fix)


# --- differences from a run with unchanged workers and equal shards, which one worker can prove ---

SCHEDULE_ENDED_EARLY = Difference(
    "the learning rate has reached 0 before the end of training",
    why="the schedule counts steps, and an epoch has more steps than at first: a worker has left, or the workers' "
    "shares are unequal",
    fix="use one of torch's schedulers, sized by len(loader) before training, and call its step() without an argument; "
    "or compute the rate within the loop from (epoch + i / len(loader)) / epochs",
)
EPOCH_ENDED_EARLY = Difference(
    "the script has left an epoch before a worker's last batches, so it has not trained on their samples",
    why="it ends its loop at a len(loader) that it has read earlier, and the worker now has more batches",
    fix="let the loader end the loop: for i, batch in enumerate(loader)",
)
REPORTED_BY_WORKERS = {each.what: each for each in (SCHEDULE_ENDED_EARLY, EPOCH_ENDED_EARLY)}
