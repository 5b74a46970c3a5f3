"""Carries out the choices of ``--auto`` in a ``--hosts`` run that trains (``protocol/hosts/run_tuning.py``)."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from statistics import median_low
from typing import TypeAlias

from paceline.config import Job
from paceline.events import Epoch, Metric, Record, WorkerStatuses, Wrapped
from paceline.paces import Sync
from paceline.protocol import messages
from paceline.protocol.hosts.run_tuning import RunMeasurement, Tuning, TuningLimits, is_sync_cheap
from paceline.protocol.hosts.tuning_policy import RELAX_S, TuningPolicy, repays_restart
from paceline.protocol.run_progress import RunProgress
from paceline.starters.launcher_client import LauncherClient

_INTERVAL_S = 1.0
_NUM_SIZE_SAMPLES = 9
_SYNC_REASON = "auto  these links are fast enough for sync, which learns more from each sample"

# Makes the run save a checkpoint, and continue with the changed job. Does nothing if the run is ending.
RestartWith: TypeAlias = Callable[[Callable[[Job], Job], LauncherClient], None]


class RunTuner:
    """``min_workers``: no machine waits if fewer would be left. ``restart_with``: None if the run cannot restart."""

    def __init__(self, job: Job, min_workers: int, restart_with: RestartWith | None) -> None:
        self._job = job
        self._restart_with = restart_with
        chooses_pace = "pace" in job.auto_options
        has_periods = job.pace.averages_parameters
        has_fixed_hosts = job.is_ddp_script or job.server_hosts > 1 or job.servers_apart
        limits = TuningLimits(
            pace=job.pace,
            may_double=chooses_pace and has_periods,
            may_change_codec="codec" in job.auto_options and has_periods and not job.servers,
            min_workers=min_workers if chooses_pace and not has_fixed_hosts else math.inf,
        )
        self._policy = TuningPolicy(limits, job.codec)
        self._is_enabled = bool(job.auto_options) and job.pace.is_synchronous and job.stages == 1
        self.wait_reason_by_name = dict[str, str]()
        self._statuses: WorkerStatuses | None = None
        self.latest_run = RunMeasurement(machines=(), size_bytes=0)
        self._parameter_bytes = 0
        self._gradient_sizes_bytes = deque[int](maxlen=_NUM_SIZE_SAMPLES)
        self._num_machines = 1
        self._next_update_s = 0.0
        self._may_choose_sync = chooses_pace and has_periods and job.step_times is None  # no trial has ruled it out
        self._sync_choice_time_s = math.inf
        self._progress = RunProgress(job)
        self._progress_lock = threading.Lock()
        self._creation_time_s = time.monotonic()
        self._first_step_time_s = math.inf

    @property
    def limits(self) -> TuningLimits:
        return self._policy.limits

    @property
    def tuning(self) -> Tuning:
        return self._policy.tuning

    def return_to(self, tuning: Tuning, launcher: LauncherClient) -> None:
        """Sets the period and the codec from the next average on, without the policy's delays."""
        if tuning != self._policy.tuning:
            self._policy.tuning = tuning
            launcher.enqueue(messages.Retune(*tuning, False))

    def on_record(self, record: Record) -> None:
        """May be called while ``poll`` runs."""
        self._add_progress(record)
        if isinstance(record, WorkerStatuses):
            self._statuses = record
        elif isinstance(record, Wrapped):
            if self._job.is_ddp_script and self._parameter_bytes:
                # Two optimizers may double at different averages, and a replay needs periods that end together.
                self._policy.limits = replace(self._policy.limits, may_double=False)
            self._parameter_bytes = max(self._parameter_bytes, 4 * record.parameters)
        elif isinstance(record, Metric) and record.bytes_sent and self._num_machines > 1:
            # Gradients may be sparse. On each route, all but one machine send and receive them once.
            self._gradient_sizes_bytes.append(record.bytes_sent // (2 * (self._num_machines - 1)))

    def _add_progress(self, record: Record) -> None:
        with self._progress_lock:
            if isinstance(record, Epoch):
                self._progress.reset_epoch_progress(record)
            elif isinstance(record, Metric):
                self._progress.add_metric(record)
                self._first_step_time_s = min(self._first_step_time_s, time.monotonic())

    def poll(self, launcher: LauncherClient) -> None:
        now_s = time.monotonic()
        if not self._is_enabled or self._statuses is None or now_s < self._next_update_s:
            return
        statuses, self._statuses = self._statuses, None
        self._next_update_s = now_s + _INTERVAL_S
        for name in self.wait_reason_by_name.keys() - {machine.name for machine in statuses.machines}:
            del self.wait_reason_by_name[name]
            self._policy.forget(name)
        machines = [machine for machine in statuses.machines if machine.state not in ("lost", "paused")]
        if not machines or any(worker.state == "done" for worker in statuses.workers):
            return
        self._num_machines = sum(machine.samples_per_s > 0 for machine in machines)
        may_wait = not statuses.has_embedding_servers
        run = RunMeasurement(
            machines=machines,
            size_bytes=self._size_bytes,
            has_hub=bool(statuses.hub),
            may_wait=may_wait,
            step_ranges_s=statuses.step_ranges_s,
            is_balanced=self._job.balance or statuses.is_balance_requested,
        )
        self.latest_run = run
        self._choose_sync_if_better(run, launcher, now_s)
        before = self._policy.tuning
        if (change := self._policy.update(run, now_s)) is not None:
            self.wait_reason_by_name |= change.wait_reasons
            starts_balancing = change.kind == "balance"
            if starts_balancing or change.tuning != before:
                launcher.enqueue(messages.Retune(*change.tuning, starts_balancing))
            launcher.notify_user(f"auto  {change.reason}", "adapt")

    @property
    def _size_bytes(self) -> int:
        if self._job.pace.averages_parameters:
            return self._parameter_bytes
        sizes_bytes = self._gradient_sizes_bytes.copy()
        return median_low(sizes_bytes) if len(sizes_bytes) == _NUM_SIZE_SAMPLES else 0

    def _choose_sync_if_better(self, run: RunMeasurement, launcher: LauncherClient, now_s: float) -> None:
        is_cheap = self._may_choose_sync and is_sync_cheap(run)
        self._sync_choice_time_s = min(self._sync_choice_time_s, now_s + RELAX_S) if is_cheap else math.inf
        if not is_cheap or not self._repays_restart(now_s) or now_s < self._sync_choice_time_s:
            return
        self._may_choose_sync = False
        codec = "none" if "codec" in self._job.auto_options else self._job.codec
        flags = f"--pace sync --codec {codec}"
        if self._restart_with is None:
            launcher.notify_user(f"{_SYNC_REASON}. To change to it: paceline stop; paceline resume {flags}", "adapt")
        else:
            text = f"{_SYNC_REASON}, so the script starts again from a checkpoint. To begin that way, add {flags}"
            launcher.try_request(messages.UserNotice(text, "adapt"))  # at once, since the launcher ends next
            self._restart_with(lambda job: replace(job, pace=Sync(), codec=codec), launcher)

    def _repays_restart(self, now_s: float) -> bool:
        with self._progress_lock:
            progress = self._progress.compute_progress_line_data()
        return repays_restart(
            start_s=self._first_step_time_s - self._creation_time_s,
            trained_s=now_s - self._first_step_time_s,
            eta_s=progress.eta_s,
            is_epoch_eta=progress.is_epoch_eta,
        )
