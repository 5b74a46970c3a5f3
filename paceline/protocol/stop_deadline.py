"""Decides how long the launcher waits for workers that it has asked to stop and save a checkpoint.

Steps and transfers postpone the deadline. Computing does so only up to ``--hang-timeout``, since an endless loop
computes too. A last limit ends a script that ignores the request and keeps sending data.
"""

from __future__ import annotations

from dataclasses import dataclass

from paceline.errors import format_names

_MIN_IDLE_TIMEOUT_S = 10.0
_LONGEST_STEP_FACTOR = 2.0
_MIN_TOTAL_TIMEOUT_S = 3600.0
_TOTAL_TIMEOUT_FACTOR = 6.0
_FIRST_NOTICE_DELAY_S = 3.0
_NOTICE_INTERVAL_S = 30.0
_CHANGED_NOTICE_INTERVAL_S = 10.0


@dataclass(frozen=True)
class StopProgress:
    """What the run's processes have done since the last poll. The tuples hold names, such as "worker 1"."""

    has_stepped: bool = False
    transferring: tuple[str, ...] = ()
    computing: tuple[str, ...] = ()
    awaited: tuple[str, ...] = ()  # workers that have not ended, and do not wait for other workers
    longest_step_s: float = 0.0  # of the whole run; a step may sleep, or wait for a device or a service

    def describe(self) -> str:
        if self.transferring:
            return f"the data of {format_names(self.transferring)} to cross the network"
        if self.computing:
            return f"{format_names(self.computing)} to finish computing"
        return format_names(self.awaited) if self.awaited else "the workers"


@dataclass(frozen=True)
class StopDecision:
    is_overdue: bool = False
    notice: str = ""


class StopDeadline:
    """The deadline of a stop that was requested at ``start_s``."""

    def __init__(self, start_s: float, hang_timeout_s: float) -> None:
        self._start_s = start_s
        self._hang_timeout_s = hang_timeout_s
        self._last_step_or_transfer_s = start_s
        self._last_activity_s = start_s
        self._last_notice_s = start_s + _FIRST_NOTICE_DELAY_S - _CHANGED_NOTICE_INTERVAL_S
        self._last_description = ""

    def decide(self, progress: StopProgress, now_s: float) -> StopDecision:
        if progress.has_stepped or progress.transferring:
            self._last_step_or_transfer_s = now_s
        if progress.has_stepped or progress.transferring or progress.computing:
            self._last_activity_s = now_s
        waited_s = now_s - self._start_s
        if reason := self._overdue_reason(progress.longest_step_s, now_s):
            notice = f"workers have not stopped within {waited_s:.0f} s, {reason}; ending them"
            return StopDecision(is_overdue=True, notice=notice)
        description = progress.describe()
        interval_s = _NOTICE_INTERVAL_S if description == self._last_description else _CHANGED_NOTICE_INTERVAL_S
        if now_s < self._last_notice_s + interval_s:
            return StopDecision()
        self._last_notice_s = now_s
        self._last_description = description
        return StopDecision(notice=f"stopping for {waited_s:.0f} s: waiting for {description}")

    def _overdue_reason(self, longest_step_s: float, now_s: float) -> str:
        idle_timeout_s = max(_MIN_IDLE_TIMEOUT_S, _LONGEST_STEP_FACTOR * longest_step_s)
        compute_timeout_s = max(idle_timeout_s, self._hang_timeout_s)
        if now_s >= self._last_activity_s + idle_timeout_s:
            return f"and have made no progress for {idle_timeout_s:.0f} s"
        if now_s >= self._last_step_or_transfer_s + compute_timeout_s:
            return f"and have computed for {compute_timeout_s:.0f} s without a step (--hang-timeout)"
        if now_s >= self._start_s + max(_MIN_TOTAL_TIMEOUT_S, _TOTAL_TIMEOUT_FACTOR * compute_timeout_s):
            return "the longest that a stop may take (it grows with --hang-timeout)"
        return ""
