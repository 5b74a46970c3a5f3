"""Changes the number of workers or servers, S of ``bounded:S`` or H of ``local:H`` during a run (``--adapt``).

Measures throughput, waiting times and idle cores in time windows; ``protocol/autotune_policy.py`` decides on the
changes. More or fewer processes are requested in the same way as by ``paceline scale``.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from paceline.config import Job
from paceline.core.launcher.reporter import UserReports
from paceline.core.launcher.scale_handler import counted
from paceline.core.memory.run_state import RunState
from paceline.core.steps.metrics import TimeBreakdown
from paceline.protocol.autotune_policy import (
    BOUND,
    LOCAL_STEPS,
    SERVERS,
    WORKERS,
    Adapting,
    Change,
    MeasuredWindow,
    Times,
)
from paceline.protocol.messages import Scale
from paceline.system.machine_limits import usable_cores
from paceline.system.machine_load import Usage, count_gpus, idle_cores, used_by_others

WINDOW_S = 30.0
_FEWEST = 10  # fewest steps of worker 0 that make a measurement window meaningful
_MAX_DOUBLINGS = 6


class Autotuner:
    def __init__(self, job: Job, run_state: RunState, reports: UserReports) -> None:
        self._job, self._run_state, self._reports = job, run_state, reports
        # With GPUs, idle CPU cores are no sign that more workers would help.
        self._has_gpus = bool(job.adapts) and count_gpus() > 0
        self._adapting = Adapting(self._limits())
        self._began = Usage.now() if job.adapts else None
        # Worker -> its time and step totals when the measurement window began.
        self._spent: dict[int, TimeBreakdown] = {}

    def _limits(self) -> dict[str, tuple[int, int]]:
        job, found = self._job, dict[str, tuple[int, int]]()
        for name, most in job.adapts.items():
            if name == "workers":
                most = min(most or usable_cores(), job.places, job.batches_per_step or job.places)
                fewest = max(job.min_workers or 1, job.pace.quorum, 2 if job.audit else 1)
                found[WORKERS] = fewest, max(most, job.workers)
            elif name == "servers":
                found[SERVERS] = 1, max(min(most or job.server_places, job.server_places), job.servers)
            else:
                most = most or self._first << _MAX_DOUBLINGS
                doublings = max((most // self._first).bit_length() - 1, 0)
                found[LOCAL_STEPS if job.pace.bound is None else BOUND] = self._first, self._first << doublings
        return found

    @property
    def _first(self) -> int:
        """The initial staleness bound (S of ``bounded:S``) or number of local steps (H of ``local:H``)."""
        return self._job.pace.bound or self._job.pace.local_steps

    def turn(self, scale: Callable[[Scale], Any]) -> None:
        """At the end of each measurement window, adapts the run if the measurements call for it. Otherwise returns at
        once. ``scale``: requests a new number of workers or servers, and returns the launcher's answer.
        """
        if self._began is None or time.monotonic() < self._began.at_s + WINDOW_S:
            return
        window = self.measure(self._began)
        if window is not None and (change := self._adapting.decide(window)) is not None:
            self._make(change, scale)

    def measure(self, began: Usage) -> MeasuredWindow | None:
        """Returns the measurements of the current time window, and begins the next window. Returns None if worker 0 has
        taken too few steps so far (the window then continues), or if some worker has not trained in the window.
        """
        spent = {worker: replace(now) for worker, now in self._reports.merger.spent.items()}
        trained = {worker: now - self._spent.get(worker, TimeBreakdown()) for worker, now in spent.items()}
        trained = {worker: part for worker, part in trained.items() if part.steps}
        if 0 in trained and trained[0].steps < _FEWEST:
            return None
        usage = self._began = Usage.now()
        self._spent = spent
        if trained.keys() != set(range(self._run_state.wanted)):
            return None
        return MeasuredWindow(
            self._numbers(),
            [Times(one.busy_s - one.exchanging_s, one.waiting_s, one.exchanging_s) for one in trained.values()],
            sum(one.samples / max(one.busy_s + one.waiting_s, 1e-9) for one in trained.values()),
            0.0 if self._has_gpus else idle_cores(began, usage),
            usable_cores() - used_by_others(began, usage),
        )

    def _numbers(self) -> dict[str, int]:
        info, number = self._reports.info, self._first << self._run_state.doublings
        return {WORKERS: info.workers, SERVERS: info.servers, BOUND: number, LOCAL_STEPS: number}

    def _make(self, change: Change, scale: Callable[[Scale], Any]) -> None:
        """Tells the user about the change, and makes it."""
        pace, value = self._job.pace, change.value
        if change.name not in (WORKERS, SERVERS):
            told = f"{str(pace).partition(':')[0]}:{value}"
        elif change.name == WORKERS and pace.averages_gradients and not self._job.batches_per_step:
            told = f"{counted(value, 'worker')}, and each step trains on {counted(value, 'batch', 'es')}"
        else:
            told = counted(value, change.name.removesuffix("s"))
        self._reports.note("adapt", f"{change.reason}, so the run continues with {told}")
        if change.name not in (WORKERS, SERVERS):
            self._run_state.doublings = (value // self._first).bit_length() - 1
            self._run_state.wake_all()
            return
        answer = scale(Scale(**{change.name: value}))
        if answer.kind:
            self._adapting.keep(change.name)
            self._reports.note("adapt", f"the number of {change.name} stays: {answer.what}")
