"""Explains why a signal has ended a process on one of a run's machines."""

from __future__ import annotations

from dataclasses import dataclass

from paceline.errors import WorkersLost
from paceline.protocol.coordinator import describe_exit_status, likely_exit_cause


@dataclass(frozen=True)
class ProcessKill:
    status: int  # minus the number of the signal
    is_out_of_memory: bool = False

    @property
    def description(self) -> str:
        """Such as "was killed by SIGSEGV"."""
        return describe_exit_status(self.status) + " for lack of memory" * self.is_out_of_memory

    def as_error(self, subject: str) -> WorkersLost:
        """``subject``: the words before ``description``."""
        what = f"{subject} {self.description}"
        if self.is_out_of_memory:
            return WorkersLost(what, fix="use smaller batches, or fewer workers on that machine")
        return WorkersLost(what, why=likely_exit_cause(self.status))
