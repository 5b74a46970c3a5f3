"""Memory-mapped files that can grow, such as the file of a table's rows. The kernel caches the pages in use."""

from __future__ import annotations

import mmap
import os
import tempfile
import weakref
from contextlib import suppress
from pathlib import Path

import numpy as np

from paceline.core.memory.disk_tensors import directory_on_disk
from paceline.errors import HostError
from paceline.extensions.embeddings.table_spec import Array
from paceline.system.segment import map_file

PIECE_BYTES = 4 << 20  # chunk size for copying a whole table, which bounds the memory used
_LEAST_BYTES = 1 << 14
_SPARE_BYTES = 1 << 28  # maximum disk space reserved in advance; below this, a file grows by a quarter
# Size of one read-ahead request. The kernel truncates larger requests on some devices.
_READ_AHEAD_BYTES = 1 << 17


class GrowingFile:
    """A memory-mapped file whose disk space is reserved before use, so a full disk raises HostError and not SIGBUS.

    If ``directory`` or ``name`` is None, the file is temporary and is deleted with this object. ``data``: its bytes.
    """

    def __init__(self, directory: Path | None, name: str | None, size_bytes: int = 0) -> None:
        self._directory = directory or Path(directory_on_disk())
        self._path = directory / name if directory and name else None
        try:
            if self._path is None:
                with tempfile.TemporaryFile(dir=self._directory) as file:
                    self._descriptor = os.dup(file.fileno())
            else:
                self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | getattr(os, "O_BINARY", 0), 0o600)
        except OSError as error:
            raise HostError(
                f"a file for an Embedding's rows cannot be opened in {self._directory}: {error.strerror}",
                fix="make sure that the folder is writable and has free space, or set TMPDIR to another one",
            ) from None
        weakref.finalize(self, os.close, self._descriptor)
        self.data: Array = np.zeros(0, np.uint8)
        self._map(max(os.fstat(self._descriptor).st_size, size_bytes, _LEAST_BYTES))

    def reserve(self, size_bytes: int) -> None:
        """Makes ``data`` at least this long. Earlier views of ``data`` stay valid."""
        if size_bytes > len(self.data):
            try:
                self._map(size_bytes + min(size_bytes // 4, _SPARE_BYTES))
            except HostError:
                self._map(size_bytes)

    def read_ahead(self, start: int, stop: int) -> None:
        """Makes the kernel read the bytes ``[start, stop)`` from the disk, without waiting for them."""
        if not hasattr(os, "posix_fadvise"):  # macOS, Windows
            return
        for first in range(start, stop, _READ_AHEAD_BYTES):
            os.posix_fadvise(self._descriptor, first, min(_READ_AHEAD_BYTES, stop - first), os.POSIX_FADV_WILLNEED)

    def drop_from_memory(self) -> None:
        self._memory.flush()
        if hasattr(os, "posix_fadvise"):
            self._memory.madvise(mmap.MADV_DONTNEED)
            os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def _map(self, size_bytes: int) -> None:
        before = os.fstat(self._descriptor).st_size
        try:
            self._memory = map_file(self._descriptor, size_bytes, self._directory)
        except HostError as error:
            with suppress(OSError):  # Windows cannot shorten a mapped file
                os.ftruncate(self._descriptor, before)  # a failed reservation may have taken all free space
            raise HostError(error.what, fix="free some space there, or set TMPDIR to a larger disk") from None
        if hasattr(mmap, "MADV_RANDOM"):  # not available on Windows
            self._memory.madvise(mmap.MADV_RANDOM)  # no read-ahead: a lookup needs only the page of its row
        self.data = np.frombuffer(self._memory, np.uint8)


class RecordFile(GrowingFile):
    """A memory-mapped file of records (stored table rows), each ``record_bytes`` long."""

    def __init__(self, directory: Path | None, name: str | None, record_bytes: int) -> None:
        super().__init__(directory, name)
        self.record_bytes = record_bytes

    @property
    def records(self) -> Array:
        """A view of all reserved records: uint8 [n, record_bytes]."""
        data = self.data  # read once, since another thread may replace self.data
        count = len(data) // self.record_bytes
        return data[: count * self.record_bytes].reshape(count, self.record_bytes)

    def reserve_records(self, count: int) -> None:
        self.reserve(count * self.record_bytes)

    def between(self, start: int, stop: int) -> Array:
        """Returns a view of the records ``[start, stop)``, and asks the kernel to prefetch them from disk."""
        self.read_ahead(start * self.record_bytes, stop * self.record_bytes)
        return self.records[start:stop]


def piece_rows(record_bytes: int) -> int:
    """Returns the number of records in one chunk, for copying a table chunk by chunk."""
    return max(1, PIECE_BYTES // record_bytes)
