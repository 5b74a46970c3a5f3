"""Sends the run's position in the data, with each step, to the worker on the standby (backup) machine.

That worker needs it for a checkpoint if the coordinator's machine is lost (``standby_checkpoint.py``).
"""

from __future__ import annotations

import os
from contextlib import suppress

import msgspec

from paceline.core.epochs import reduce_history
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.protocol.hosts import mirror_messages

_SUMS_BYTES = 1 << 16  # the most bytes of past ``run.sum`` results that are sent with one step


class Positions:
    """Builds, for each step of optimizer ``index``, the message with the run's position in the data."""

    def __init__(self, runtime: LocalRuntime, index: int) -> None:
        self._runtime, self._index = runtime, index
        self._sums, self._sent_bytes = str(runtime.directory / reduce_history.NAME), 0

    def after(self, number: int) -> mirror_messages.Position:
        """Returns the position in the data after step ``number``.

        Called when all gradients of the step have arrived, before this worker has applied it.
        """
        with self._runtime.context.lock:
            state = self._runtime.state_after(self._index, number)
        start, end, data = self._sent_bytes, self._sent_bytes, b""
        with suppress(OSError):  # there is no file before the first ``run.sum``
            if (end := os.stat(self._sums).st_size) > start:
                with open(self._sums, "rb") as file:
                    data = os.pread(file.fileno(), min(end - start, _SUMS_BYTES), start)
        self._sent_bytes += len(data)
        return mirror_messages.Position(msgspec.json.encode(state), start, data, end)
