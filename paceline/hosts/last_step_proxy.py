"""Tells the standby's worker with each step where the run is in its data. ``last_step.py`` is the worker's side."""

from __future__ import annotations

import os
from contextlib import suppress

import msgspec

from paceline.engine.epochs import past_sums
from paceline.engine.worker.local_seat import LocalSeat
from paceline.protocol.hosts import mirrors

_SUMS_BYTES = 1 << 16  # with each step, until the worker has all results of a resumed run


class Positions:
    """Describes the steps of optimizer ``index``."""

    def __init__(self, seat: LocalSeat, index: int) -> None:
        self._seat, self._index = seat, index
        self._sums, self._sent_bytes = str(seat.directory / past_sums.NAME), 0

    def after(self, number: int) -> mirrors.Position:
        """Called when all gradients of step ``number`` are there, before this worker has applied it."""
        with self._seat.context.lock:
            state = self._seat.state_after(self._index, number)
        start, end, data = self._sent_bytes, self._sent_bytes, b""
        with suppress(OSError):  # there is no file before the first ``run.sum``
            if (end := os.stat(self._sums).st_size) > start:
                with open(self._sums, "rb") as file:
                    data = os.pread(file.fileno(), min(end - start, _SUMS_BYTES), start)
        self._sent_bytes += len(data)
        return mirrors.Position(msgspec.json.encode(state), start, data, end)
