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
