"""Decides whether to change a setting while a job runs: the number of workers or servers, the staleness bound, or the
number of local steps.

The laws
  1. Two measurement periods in a row must call for a change. After a change, the next REST periods are ignored.
  2. A change stays only if the run becomes GAIN times as fast; otherwise it is undone.
  3. A setting that was changed back once is fixed for the rest of the run. So is a setting that the user has changed.

``--adapt`` names the settings that may change. Batch size, learning rate and codec never change.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

WORKERS, SERVERS, BOUND, LOCAL_STEPS = "workers", "servers", "bound", "local_steps"
GAIN = 1.1  # the speed-up that a change must bring to be kept; `paceline plan` uses the same factor
REST = 3
_NEARLY = 0.2  # a core counts as idle if at most this fraction of it is used


class Times(NamedTuple):
    """How many seconds one worker has spent computing, waiting for other processes, and exchanging gradients."""

    computing_s: float
    waiting_s: float
    exchanging_s: float


@dataclass(frozen=True)
class MeasuredWindow:
    """The measurements of one period of training. ``numbers``: the value of each adjustable setting, by name. ``idle``:
    how many cores were idle. ``free``: how many cores other programs did not use."""

    numbers: Mapping[str, int]
    workers: Sequence[Times]
    samples_per_s: float
    idle: float = 0.0
    free: float = math.inf

    def share(self, *parts: str) -> float:
        """Returns the fraction of all workers' time that was spent in these fields of ``Times``, such as
        ``waiting_s``."""
        spent_s = sum(getattr(worker, part) for worker in self.workers for part in parts)
        return float(spent_s / max(sum(map(sum, self.workers)), 1e-9))


@dataclass(frozen=True)
class Change:
    """A change of the setting ``name`` from ``before`` to ``value``. ``reason`` explains the change to the user."""

    name: str
    before: int
    value: int
    reason: str


class Adapting:
    """Tunes settings such as the number of workers from the measured speed. ``limits``: the lowest and the highest
    value of each setting that may change. The initial value must be within the limits."""

    def __init__(self, limits: Mapping[str, tuple[int, int]]) -> None:
        self._open = dict(limits)
        self._expected: dict[str, int] = {}
        self._directions: dict[str, int] = {}  # setting -> direction of its first change: 1 (up) or -1 (down)
        self._tried: tuple[Change, float] | None = None  # the last change, and the samples per second before it
        self._rest = 0
        self._last: MeasuredWindow | None = None

    def keep(self, name: str) -> None:
        """Stops tuning the setting ``name`` for the rest of the run."""
        self._open.pop(name, None)
        if self._tried is not None and self._tried[0].name == name:
            self._tried = None

    def decide(self, window: MeasuredWindow) -> Change | None:
        """Returns the setting to change after this measurement period, or None."""
        for name, value in window.numbers.items():
            if self._expected.setdefault(name, value) != value:
                self.keep(name)
        if self._rest:
            self._rest -= 1
            return None
        last, self._last = self._last, window
        if last is None:
            return None
        # Use the faster of the last two measurement periods, since an evaluation may have slowed one of them.
        speed = max(last.samples_per_s, window.samples_per_s)
        if self._tried is not None:
            (change, before), self._tried = self._tried, None
            if speed < GAIN * before:
                reason = f"{speed:,.0f} samples/s with {change.value}, {before:,.0f} with {change.before}"
                return self._make(Change(change.name, change.value, change.before, reason), speed)
        for name, (low, high) in self._open.items():
            value = window.numbers[name]
            wishes = [_WISHES[name](value, one) for one in (last, window)]
            wanted, reason = min(wishes, key=lambda wish: abs(wish[0] - value))
            wanted = max(low, min(wanted, high))
            if wanted != value and (wishes[0][0] > value) == (wishes[1][0] > value):
                return self._make(Change(name, value, wanted, reason), speed)
        return None

    def _make(self, change: Change, speed: float) -> Change:
        direction = 1 if change.value > change.before else -1
        self._expected[change.name] = change.value
        self._rest, self._last = REST, None
        if self._directions.setdefault(change.name, direction) == direction:
            self._tried = (change, speed)
        else:
            self.keep(change.name)
        return change


# Each function below returns the value that the measurements suggest for one setting, and the reason. It suggests a new
# value only if the run could become at least GAIN times as fast with it.


def _workers(value: int, window: MeasuredWindow) -> tuple[int, str]:
    more = value + min(int(window.idle + _NEARLY), value)
    if more >= GAIN * value:
        return more, f"{window.idle:.1f} cores are idle"
    fewer, waiting = max(round(min(window.free, value)), value // 2, 1), window.share("waiting_s")
    if fewer < value and fewer >= GAIN * value * (1 - waiting):
        why = f"and wait for each other {_percent(waiting)} of their time"
        return fewer, f"{value} workers share {window.free:.1f} cores, {why}"
    return value, ""


def _servers(value: int, window: MeasuredWindow) -> tuple[int, str]:
    # The worker that waits least is the slowest one, so its waiting time is due to the servers, not to other workers.
    waiting = min(1 - worker.computing_s / max(sum(worker), 1e-9) for worker in window.workers)
    if window.idle + _NEARLY >= 1 and GAIN * (1 - waiting / (value + 1)) <= 1:
        return value + 1, f"each worker waits for servers, {_percent(waiting)} of its time or more"
    return value, ""


def _bound(value: int, window: MeasuredWindow) -> tuple[int, str]:
    waiting = window.share("waiting_s")
    if GAIN * (1 - waiting) <= 1:
        return 2 * value, f"workers wait for slower ones {_percent(waiting)} of their time"
    return value, ""


def _local_steps(value: int, window: MeasuredWindow) -> tuple[int, str]:
    averaging = window.share("waiting_s", "exchanging_s")
    if GAIN * (1 - averaging / 2) <= 1:
        return 2 * value, f"averaging takes {_percent(averaging)} of the workers' time"
    return value, ""


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %"


_WISHES: Mapping[str, Callable[[int, MeasuredWindow], tuple[int, str]]] = {
    WORKERS: _workers,
    SERVERS: _servers,
    BOUND: _bound,
    LOCAL_STEPS: _local_steps,
}
