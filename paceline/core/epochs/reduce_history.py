"""Keeps the results of ``run.sum`` and ``run.mean`` in a file, for restarted scripts that repeat the same calls.

A restarted script repeats each finished epoch with one dummy batch. Its calls return the earlier results, so the script
decides as before. A call within the training loop returns the total of the whole epoch.
"""

from __future__ import annotations

import errno
import os
import struct
import weakref
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from paceline.core.memory.reduce_buffer import Numbers
from paceline.system.system_calls import reserve

NAME = "sums"
# Header of one stored ``run.sum`` result: ID of the calling script line, step, 1 if that line already had a result in
# this epoch, number of integers, number of floats.
_HEADER = struct.Struct("=QQQII")
_AHEAD_BYTES = 1 << 16  # disk space reserved ahead: enough for about a thousand results of a few numbers


class PastSums:
    """The results of all ``run.sum`` calls, in a file. ``end``: size in bytes up to the last complete result."""

    def __init__(self, directory: Path) -> None:
        self._file = os.open(directory / NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
        weakref.finalize(self, os.close, self._file)
        self._read = 0
        # ID of a script line -> its unread results.
        self._left: defaultdict[int, list[list[Numbers]]] = defaultdict(list)
        self._reserved = 0
        self._reserve(self.size_bytes)

    @property
    def size_bytes(self) -> int:
        return os.fstat(self._file).st_size

    def skip(self, end: int) -> None:
        """Skips all results before byte ``end`` of the file: the script does not repeat the calls that made them."""
        self._read = max(self._read, end)

    def write_sum(self, end: int, place: int, step: int, total: Numbers, *, goes_on: bool) -> int:
        """Writes one result at byte ``end`` of the file and returns the new end. ``goes_on``: the same line of the
        script has already computed a sum in this epoch. Raises OSError, for example if the disk is full."""
        header = _HEADER.pack(place, step, goes_on, len(total.integers), len(total.others))
        data = header + total.to_bytes()
        self._reserve(end + len(data))
        if os.pwrite(self._file, data, end) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return end + len(data)

    def _reserve(self, end: int) -> None:
        """Reserves disk space after byte ``end``, so that the next results can be written even if the disk fills up."""
        if end + _AHEAD_BYTES // 2 > self._reserved:
            with suppress(OSError):
                reserve(self._file, end, _AHEAD_BYTES)
                self._reserved = end + _AHEAD_BYTES

    def next(self, end: int, place: int, *, of_pass: bool) -> Numbers | None:
        """Returns the next stored ``run.sum`` result of the script line with ID ``place``; None if none is left.
        ``end``: size in bytes of the complete results. ``of_pass``: True to return the total of the line's results in
        one epoch.
        """
        self._read_up_to(end)
        passes = self._left[place]
        while passes and not passes[0]:
            passes.pop(0)
        if not passes:
            return None
        if not of_pass:
            return passes[0].pop(0)
        total, *more = passes.pop(0)
        for one in more:
            total += one
        return total

    def _read_up_to(self, end: int) -> None:
        while self._read < end:
            place, _, goes_on, integers, others = _HEADER.unpack(os.pread(self._file, _HEADER.size, self._read))
            data = os.pread(self._file, 8 * (integers + others), self._read + _HEADER.size)
            passes = self._left[place]
            if not (goes_on and passes):
                passes.append([])
            passes[-1].append(Numbers.of(data, integers, others))
            self._read += _HEADER.size + len(data)


def cut(directory: Path, step: int) -> None:
    """Removes all results after ``step``, because the run is resumed from a checkpoint of that step."""
    path, end = directory / NAME, 0
    data = path.read_bytes() if path.exists() else b""
    while end + _HEADER.size <= len(data):
        _, at, _, integers, others = _HEADER.unpack_from(data, end)
        if at > step:
            break
        end += _HEADER.size + 8 * (integers + others)
    if data:
        os.truncate(path, min(end, len(data)))
