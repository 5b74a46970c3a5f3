"""Defines a snapshot of a script's variables, and limits the time that snapshots take."""

from __future__ import annotations

import linecache
import sys
import time
import zlib
from collections.abc import Iterable
from functools import cache

import msgspec

from paceline.core.variables.changes import VariableChange
from paceline.core.variables.frames import Scope

_SHARE = 0.008  # of the time; half of it may go to snapshots within epochs
_ALLOWANCE_S = 0.25  # lets the first snapshots be taken


class SavedVariables(msgspec.Struct, frozen=True):
    loop: tuple[int, int, int]  # the loader, its finished epochs, and how many loops over it this epoch had before
    batches: int  # how many batches the script had got in this loop
    is_loop_over: bool
    changes: list[VariableChange]
    positions: dict[str, list[list[int]]]  # see ``loop_positions.py``
    generators: list[bytes]  # the states of the global random generators; empty for one that training has not used
    source: int  # checksum of the script's code and arguments
    kept: list[str]  # the names that the script had passed to ``run.keep``
    log_sizes: dict[str, int]
    training_began_s: float  # as ``time.time()``
    kept_state: dict[str, bytes] | None = None  # only in a run with one worker; see ``checkpoint/kept_state.py``


class TimeBudget:
    """Allows a snapshot only while all of them together have taken less than a fixed share of the time."""

    def __init__(self) -> None:
        self._began_s, self._spent_s = time.monotonic(), 0.0
        self._due_s, self._last_step, self._period = 0.0, 0, 0

    @property
    def has_time(self) -> bool:
        return self._spent_s <= _ALLOWANCE_S + _SHARE * (time.monotonic() - self._began_s)

    @property
    def may_be_due(self) -> bool:
        """A quick test before ``is_due``."""
        return time.monotonic() >= self._due_s

    def is_due(self, step: int) -> bool:
        """True if a snapshot within an epoch is due. That is at multiples of a power of two, so that workers who wait
        for each other pause in the same step."""
        self._period = self._period or 1 << max(step - self._last_step - 1, 0).bit_length()
        return step // self._period > self._last_step // self._period

    def spend(self, cost_s: float, step: int) -> None:
        self._spent_s += cost_s
        self._due_s, self._last_step, self._period = time.monotonic() + 2 * cost_s / _SHARE, step, 0


def source_checksum(scopes: Iterable[Scope]) -> int:
    files = {scope.frame.f_code.co_filename for scope in scopes if scope.frame is not None}
    return zlib.crc32(ascii((sorted(map(_checksum_of_file, files)), sys.argv[1:])).encode())


@cache
def _checksum_of_file(file: str) -> int:
    return zlib.crc32(ascii(linecache.getlines(file)).encode())
