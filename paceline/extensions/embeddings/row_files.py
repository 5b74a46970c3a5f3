"""Memory-mapped files that can grow, such as the file of a table's rows. The kernel caches the pages in use."""

from __future__ import annotations

import mmap
import os
import tempfile
import weakref
from contextlib import suppress
from pathlib import Path

import numpy as np

from paceline.core.memory.disk_tensors import disk_temp_directory
from paceline.errors import HostError
from paceline.extensions.embeddings.table_spec import Array
from paceline.system.segment import reserve_and_map_file

CHUNK_BYTES = 4 << 20  # chunk size for copying a whole table, which bounds the memory used
_MIN_FILE_BYTES = 1 << 14
_MAX_HEADROOM_BYTES = 1 << 28  # maximum disk space reserved in advance; below this, a file grows by a quarter
# Size of one read-ahead request. The kernel truncates larger requests on some devices.
_READ_AHEAD_BYTES = 1 << 17


class GrowableMappedFile:
    """A memory-mapped file whose disk space is reserved before use, so a full disk raises HostError and not SIGBUS.

    If ``directory`` or ``name`` is None, the file is temporary and is deleted with this object. ``data``: its bytes.
    """

    def __init__(self, directory: Path | None, name: str | None, size_bytes: int = 0) -> None:
        self._directory = directory or Path(disk_temp_directory())
        self._path = directory / name if directory and name else None
        try:
            if self._path is None:
                with tempfile.TemporaryFile(dir=self._directory) as file:
                    self._fd = os.dup(file.fileno())
            else:
                self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | getattr(os, "O_BINARY", 0), 0o600)
        except OSError as error:
            raise HostError(
                f"a file for an Embedding's rows cannot be opened in {self._directory}: {error.strerror}",
                fix="make sure that the directory is writable and has free space, or set TMPDIR to another one",
            ) from None
        weakref.finalize(self, os.close, self._fd)
        self.data: Array = np.zeros(0, np.uint8)
        self._resize_and_map(max(os.fstat(self._fd).st_size, size_bytes, _MIN_FILE_BYTES))

    def reserve(self, size_bytes: int) -> None:
        """Makes ``data`` at least this long. Earlier views of ``data`` stay valid."""
        if size_bytes > len(self.data):
            try:
                self._resize_and_map(size_bytes + min(size_bytes // 4, _MAX_HEADROOM_BYTES))
            except HostError:
                self._resize_and_map(size_bytes)

    def read_ahead(self, start: int, stop: int) -> None:
        """Makes the kernel read the bytes ``[start, stop)`` from the disk, without waiting for them."""
        if not hasattr(os, "posix_fadvise"):  # macOS, Windows
            return
        for offset in range(start, stop, _READ_AHEAD_BYTES):
            os.posix_fadvise(self._fd, offset, min(_READ_AHEAD_BYTES, stop - offset), os.POSIX_FADV_WILLNEED)

    def drop_from_memory(self) -> None:
        self._mmap.flush()
        if hasattr(os, "posix_fadvise"):
            self._mmap.madvise(mmap.MADV_DONTNEED)
            os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def _resize_and_map(self, size_bytes: int) -> None:
        old_size_bytes = os.fstat(self._fd).st_size
        try:
            self._mmap = reserve_and_map_file(self._fd, size_bytes, self._directory)
        except HostError as error:
            with suppress(OSError):  # Windows cannot shorten a mapped file
                os.ftruncate(self._fd, old_size_bytes)  # a failed reservation may have taken all free space
            raise HostError(error.what, fix="free some space there, or set TMPDIR to a larger disk") from None
        if hasattr(mmap, "MADV_RANDOM"):  # not available on Windows
            self._mmap.madvise(mmap.MADV_RANDOM)  # no read-ahead: a lookup needs only the page of its row
        self.data = np.frombuffer(self._mmap, np.uint8)


class RecordFile(GrowableMappedFile):
    """A memory-mapped file of records (stored table rows), each ``record_bytes`` long."""

    def __init__(self, directory: Path | None, name: str | None, record_bytes: int) -> None:
        super().__init__(directory, name)
        self.record_bytes = record_bytes

    @property
    def records(self) -> Array:
        """A view of all reserved records: uint8 [n, record_bytes]."""
        data = self.data  # read once, since another thread may replace self.data
        num_records = len(data) // self.record_bytes
        return data[: num_records * self.record_bytes].reshape(num_records, self.record_bytes)

    def reserve_records(self, num_records: int) -> None:
        self.reserve(num_records * self.record_bytes)

    def view_and_prefetch_records(self, start: int, stop: int) -> Array:
        """Returns a view of the records ``[start, stop)``, and asks the kernel to prefetch them from disk."""
        self.read_ahead(start * self.record_bytes, stop * self.record_bytes)
        return self.records[start:stop]


def rows_per_chunk(record_bytes: int) -> int:
    """Returns the number of records in one chunk, for copying a table chunk by chunk."""
    return max(1, CHUNK_BYTES // record_bytes)
