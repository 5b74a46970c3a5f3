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
from paceline.core.launcher.reporter import RunReporter
from paceline.core.launcher.scale_handler import format_count_with_noun
from paceline.core.memory.run_state import RunState
from paceline.core.steps.metric_rows import TimeBreakdown
from paceline.protocol.autotune_policy import (
    LOCAL_STEPS,
    SERVERS,
    STALENESS_BOUND,
    WORKERS,
    AutotunePolicy,
    MeasuredWindow,
    SettingChange,
    WorkerTimes,
)
from paceline.protocol.messages import ScaleRequest
from paceline.system.host_limits import usable_cores
from paceline.system.host_load import CpuUsage, cores_used_by_other_programs, count_gpus, idle_cores

WINDOW_S = 30.0
_MIN_WINDOW_STEPS = 10  # a measurement window needs at least this many steps of worker 0
_MAX_DOUBLINGS = 6


class Autotuner:
    def __init__(self, job: Job, run_state: RunState, reporter: RunReporter) -> None:
        self._job = job
        self._run_state = run_state
        self._reporter = reporter
        # With GPUs, idle CPU cores are no sign that more workers would help.
        self._has_gpus = bool(job.adapts) and count_gpus() > 0
        self._policy = AutotunePolicy(self._tunable_setting_ranges())
        self._window_start_cpu_usage = CpuUsage.measure() if job.adapts else None
        # Worker -> its time and step totals when the measurement window began.
        self._worker_times_at_window_start: dict[int, TimeBreakdown] = {}

    def _tunable_setting_ranges(self) -> dict[str, tuple[int, int]]:
        job = self._job
        ranges = dict[str, tuple[int, int]]()
        for name, max_value in job.adapts.items():
            if name == "workers":
                max_value = min(max_value or usable_cores(), job.worker_limit, job.batches_per_step or job.worker_limit)
                min_workers = max(job.min_workers or 1, job.pace.quorum, 2 if job.audit else 1)
                ranges[WORKERS] = min_workers, max(max_value, job.workers)
            elif name == "servers":
                ranges[SERVERS] = 1, max(min(max_value or job.server_limit, job.server_limit), job.servers)
            else:
                max_value = max_value or self._initial_bound_or_local_steps << _MAX_DOUBLINGS
                doublings = max((max_value // self._initial_bound_or_local_steps).bit_length() - 1, 0)
                ranges[LOCAL_STEPS if job.pace.bound is None else STALENESS_BOUND] = (
                    self._initial_bound_or_local_steps,
                    self._initial_bound_or_local_steps << doublings,
                )
        return ranges

    @property
    def _initial_bound_or_local_steps(self) -> int:
        """The initial staleness bound (S of ``bounded:S``) or number of local steps (H of ``local:H``)."""
        return self._job.pace.bound or self._job.pace.local_steps

    def tune_if_due(self, scale: Callable[[ScaleRequest], Any]) -> None:
        """At the end of each measurement window, adapts the run if the measurements call for it. Otherwise returns at
        once. ``scale``: requests a new number of workers or servers, and returns the launcher's answer.
        """
        if (
            self._window_start_cpu_usage is None
            or time.monotonic() < self._window_start_cpu_usage.timestamp_s + WINDOW_S
        ):
            return
        window = self.measure_window(self._window_start_cpu_usage)
        if window is not None and (change := self._policy.next_change(window)) is not None:
            self._apply_change(change, scale)

    def measure_window(self, start_usage: CpuUsage) -> MeasuredWindow | None:
        """Returns the measurements of the current time window, and begins the next window. Returns None if worker 0 has
        taken too few steps so far (the window then continues), or if some worker has not trained in the window.
        """
        totals = {
            worker: replace(total) for worker, total in self._reporter.metrics_merger.time_breakdown_by_worker.items()
        }
        trained = {
            worker: total - self._worker_times_at_window_start.get(worker, TimeBreakdown())
            for worker, total in totals.items()
        }
        trained = {worker: times for worker, times in trained.items() if times.steps}
        if 0 in trained and trained[0].steps < _MIN_WINDOW_STEPS:
            return None
        usage = CpuUsage.measure()
        self._window_start_cpu_usage = usage
        self._worker_times_at_window_start = totals
        if trained.keys() != set(range(self._run_state.desired_workers)):
            return None
        return MeasuredWindow(
            self._current_settings(),
            [
                WorkerTimes(times.busy_s - times.exchanging_s, times.waiting_s, times.exchanging_s)
                for times in trained.values()
            ],
            sum(times.samples / max(times.busy_s + times.waiting_s, 1e-9) for times in trained.values()),
            0.0 if self._has_gpus else idle_cores(start_usage, usage),
            usable_cores() - cores_used_by_other_programs(start_usage, usage),
        )

    def _current_settings(self) -> dict[str, int]:
        info = self._reporter.run_info
        sync_interval = self._initial_bound_or_local_steps << self._run_state.pace_doublings
        return {
            WORKERS: info.workers,
            SERVERS: info.servers,
            STALENESS_BOUND: sync_interval,
            LOCAL_STEPS: sync_interval,
        }

    def _apply_change(self, change: SettingChange, scale: Callable[[ScaleRequest], Any]) -> None:
        pace = self._job.pace
        value = change.new_value
        if change.setting not in (WORKERS, SERVERS):
            description = f"{str(pace).partition(':')[0]}:{value}"
        elif change.setting == WORKERS and pace.averages_gradients and not self._job.batches_per_step:
            description = (
                f"{format_count_with_noun(value, 'worker')}, and each step trains on "
                f"{format_count_with_noun(value, 'batch', 'es')}"
            )
        else:
            description = format_count_with_noun(value, change.setting.removesuffix("s"))
        self._reporter.show_notice("adapt", f"{change.reason}, so the run continues with {description}")
        if change.setting not in (WORKERS, SERVERS):
            self._run_state.pace_doublings = (value // self._initial_bound_or_local_steps).bit_length() - 1
            self._run_state.wake_all_futex_waiters()
            return
        response = scale(ScaleRequest(**dict[str, Any]({change.setting: value})))
        if response.error_class:
            self._policy.freeze_setting(change.setting)
            self._reporter.show_notice("adapt", f"the number of {change.setting} stays: {response.what}")
