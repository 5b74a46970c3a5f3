"""Reads a table as it was at one step, while later steps change it."""

from __future__ import annotations

import mmap
from pathlib import Path

import numpy as np

from paceline.extensions.embeddings import lookup_kernels
from paceline.extensions.embeddings.row_files import GrowableMappedFile, RecordFile
from paceline.extensions.embeddings.table_spec import Array


class RowSnapshot:
    """A copy-on-write snapshot of a table. ``encoded_metadata``: its encoded metadata. ``num_rows``: the number of
    records, including expired ones.

    Before a step overwrites a record that was not read yet, the snapshot copies it to a temporary file. Do not call its
    methods while another thread uses the table.
    """

    def __init__(self, encoded_metadata: bytes, file: RecordFile, num_rows: int, directory: Path | None) -> None:
        self.encoded_metadata, self.num_rows, self.record_bytes = encoded_metadata, num_rows, file.record_bytes
        self._record_file: RecordFile | None = file
        self._temp_file_directory, self._num_read_rows, self._num_preserved_rows = directory, 0, 0
        # The old contents of overwritten rows, and a map: row number -> 1 + index of its old contents (0: none).
        self._preserved_records: tuple[RecordFile, Array] | None = None

    def read_next_records(self, max_rows: int) -> Array:
        """Returns a copy of the next records: uint8 [at most count, record_bytes]. It is empty at the end."""
        if self._record_file is None:
            return np.empty((0, self.record_bytes), np.uint8)
        start, stop = self._num_read_rows, min(self._num_read_rows + max_rows, self.num_rows)
        records = self._record_file.view_and_prefetch_records(start, stop).copy()
        if self._preserved_records is not None:
            copies, copy_indices = self._preserved_records
            lookup_kernels.gather_records(copies.records, copy_indices[start:stop] - 1, 0, records)
        self._num_read_rows = stop
        if stop == self.num_rows:
            self.close()
        return records

    def page_in_next_records(self, max_rows: int) -> None:
        """Waits until the next ``max_rows`` records are in memory. Safe to call while another thread uses the table."""
        if (file := self._record_file) is not None:
            records = file.view_and_prefetch_records(
                self._num_read_rows, min(self._num_read_rows + max_rows, self.num_rows)
            ).reshape(-1)
            records[:: mmap.PAGESIZE].copy()  # touches each page, without the GIL

    def close(self) -> None:
        """Frees the snapshot's files."""
        self._record_file = self._preserved_records = None

    def copy_rows_before_overwrite(self, file: RecordFile, row_indices: Array) -> None:
        """Copies the records that the table is about to overwrite in ``file``. Raises HostError if the disk is full."""
        if file is not self._record_file:  # the snapshot is closed, or the table has moved to a new file
            return
        row_indices = row_indices[(row_indices >= self._num_read_rows) & (row_indices < self.num_rows)]
        if not len(row_indices):
            return
        if self._preserved_records is None:
            copy_indices = (
                GrowableMappedFile(self._temp_file_directory, None, 8 * self.num_rows)
                .data[: 8 * self.num_rows]
                .view(np.int64)
            )
            self._preserved_records = RecordFile(self._temp_file_directory, None, self.record_bytes), copy_indices
        copies, copy_indices = self._preserved_records
        row_indices = row_indices[copy_indices[row_indices] == 0]
        start, stop = self._num_preserved_rows, self._num_preserved_rows + len(row_indices)
        copies.reserve_records(stop)
        lookup_kernels.gather_records(file.records, row_indices, 0, copies.view_and_prefetch_records(start, stop))
        self._num_preserved_rows = stop
        copy_indices[row_indices] = np.arange(start + 1, stop + 1)
