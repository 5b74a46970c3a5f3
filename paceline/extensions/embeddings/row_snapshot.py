"""Reads a table as it was at one step, while later steps change it."""

from __future__ import annotations

import mmap
from pathlib import Path

import numpy as np

from paceline.extensions.embeddings import lookup_kernels
from paceline.extensions.embeddings.row_files import GrowingFile, RecordFile
from paceline.extensions.embeddings.table_spec import Array


class RowSnapshot:
    """A copy-on-write snapshot of a table. ``head``: its encoded metadata. ``rows``: the number of records, including
    expired ones.

    Before a step overwrites a record that was not read yet, the snapshot copies it to a temporary file. Do not call its
    methods while another thread uses the table.
    """

    def __init__(self, head: bytes, file: RecordFile, rows: int, directory: Path | None) -> None:
        self.head, self.rows, self.record_bytes = head, rows, file.record_bytes
        self._file: RecordFile | None = file
        self._directory, self._taken, self._kept = directory, 0, 0
        # The old contents of overwritten rows, and a map: row number -> 1 + index of its old contents (0: none).
        self._old: tuple[RecordFile, Array] | None = None

    def take(self, count: int) -> Array:
        """Returns a copy of the next records: uint8 [at most count, record_bytes]. It is empty at the end."""
        if self._file is None:
            return np.empty((0, self.record_bytes), np.uint8)
        start, stop = self._taken, min(self._taken + count, self.rows)
        records = self._file.between(start, stop).copy()
        if self._old is not None:
            copies, numbers = self._old
            lookup_kernels.gather(copies.records, numbers[start:stop] - 1, 0, records)
        self._taken = stop
        if stop == self.rows:
            self.close()
        return records

    def fetch(self, count: int) -> None:
        """Waits until the next ``count`` records are in memory. Safe to call while another thread uses the table."""
        if (file := self._file) is not None:
            records = file.between(self._taken, min(self._taken + count, self.rows)).reshape(-1)
            records[:: mmap.PAGESIZE].copy()  # touches each page, without the GIL

    def close(self) -> None:
        """Frees the snapshot's files."""
        self._file = self._old = None

    def keep(self, file: RecordFile, places: Array) -> None:
        """Copies the records that the table is about to overwrite in ``file``. Raises HostError if the disk is full."""
        if file is not self._file:  # the snapshot is closed, or the table has moved to a new file
            return
        places = places[(places >= self._taken) & (places < self.rows)]
        if not len(places):
            return
        if self._old is None:
            numbers = GrowingFile(self._directory, None, 8 * self.rows).data[: 8 * self.rows].view(np.int64)
            self._old = RecordFile(self._directory, None, self.record_bytes), numbers
        copies, numbers = self._old
        places = places[numbers[places] == 0]
        start, stop = self._kept, self._kept + len(places)
        copies.reserve_records(stop)
        lookup_kernels.gather(file.records, places, 0, copies.between(start, stop))
        self._kept = stop
        numbers[places] = np.arange(start + 1, stop + 1)
