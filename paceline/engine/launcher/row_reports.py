"""Connects the launcher to the servers that hold a run's embedding rows, once a worker has started them."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue

from paceline.engine.checkpoint.saved_rows import RowHolder
from paceline.engine.checkpoint.saver import Saver
from paceline.protocol import messages

_HOLDER = "paceline.embeddings.servers.row_hosts"  # imported by name, to avoid a circular import


class RowReports:
    """Collects warnings and failures from the servers that hold embedding rows. ``resume``: path of the checkpoint that
    the run continues from, or "".
    """

    def __init__(self, saver: Saver, resume: str) -> None:
        self._saver, self._resume = saver, Path(resume) if resume else None
        self._holder: RowHolder | None = None
        self._reports = SimpleQueue[messages.Alarm | messages.Failed]()

    def serve(self, told: bytes) -> None:
        if self._holder is None:
            self._holder = self._saver.rows = importlib.import_module(_HOLDER).RowHosts(self._resume, self._reports.put)
        self._holder.serve(told)

    def __iter__(self) -> Iterator[messages.Alarm | messages.Failed]:
        """Yields the embedding servers' warnings and fatal errors that have arrived since the last call."""
        while not self._reports.empty():
            yield self._reports.get()

    def close(self) -> None:
        if self._holder is not None:
            self._holder.close()
