"""Kills a worker halfway through ``paceline demo``, and reports whether training still used each sample exactly
once."""

from __future__ import annotations

import os
import signal
from contextlib import suppress

from paceline.cli.terminal.console import Console, stamped
from paceline.cli.terminal.formatting import plural
from paceline.config import Job
from paceline.events import Metric, Notice, Record, Started

RANK = 1  # the worker to kill; not worker 0, which prints the script's output


class DemoKiller:
    """Forwards a run's events to ``console``, and kills worker 1 once half of the ``samples`` have been trained on."""

    def __init__(self, job: Job, samples: int, console: Console) -> None:
        self._job, self._samples, self._console = job, samples, console
        self._pid: int | None = None
        self._counted = 0
        self._killed_at = 0  # the step after which the worker was killed; 0 if it was not killed
        self._whole = 0  # number of samples in a step to which all workers contribute
        self._without = 0  # number of steps taken while the killed worker was missing
        self._is_back = False
        self.samples_per_s: float | None = None  # mean speed until the kill

    def __call__(self, record: Record) -> None:
        self._console(record)
        match record:
            case Started(processes=processes):
                self._pid = next((each.pid for each in processes if (each.role, each.rank) == ("worker", RANK)), None)
            case Notice(kind="died", rank=rank) if rank == RANK:
                self._pid = None  # the worker is dead, and its PID may be reused by another process
            case Metric():
                self._counted += record.samples
                if self._killed_at:
                    self._is_back |= self._without > 0 and record.samples == self._whole
                    self._without += not self._is_back and record.samples < self._whole
                elif self._pid is not None and 2 * self._counted >= self._samples:
                    self._whole = record.samples
                    self._kill(self._pid, record)

    def _kill(self, pid: int, now: Metric) -> None:
        self.samples_per_s, self._killed_at = self._console.progress.steady_samples_per_s, now.step
        self._console.log(stamped(f"killing worker {RANK} (kill -9 {pid}), to show what happens then"))
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    def told(self) -> list[str]:
        """Returns the lines to print after the run: how many steps ran without the killed worker, and how many samples
        were trained on."""
        if not self._killed_at:
            return []
        killed = f"worker {RANK} was killed after step {self._killed_at}"
        if not self._job.pace.averages_gradients:
            killed += ", and the others went on"
        elif self._is_back:
            killed += f"; the others made {plural(self._without, 'step')} until another process had taken its place"
        right = ": none lost, none twice" if self._counted == self._samples else ""
        return [killed, f"{self._samples:,} samples in the data, {self._counted:,} counted{right}"]
