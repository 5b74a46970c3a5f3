"""The growable memory-mapped files of a row store. All processes on a host can open them by name.

Most are *memory files* (memfd), which Linux never writes to a disk. In a run, the servers' supervisor creates and holds
them (servers/memory_files.py), and their names in the directory are links to its descriptors.
"""

from __future__ import annotations

import mmap
import os
import tempfile
import weakref
from contextlib import suppress
from pathlib import Path

import numpy as np

from paceline.errors import HostError
from paceline.extensions.embeddings.table_spec import Array
from paceline.system import segment
from paceline.system.file_io import open_file, resize_sparse, write_at
from paceline.system.host_limits import raise_open_file_limit
from paceline.system.local_sockets import connect_locally
from paceline.system.offloading import disk_temp_directory
from paceline.system.operating_system import CAN_REMAP_MEMORY
from paceline.system.process_memory import disable_read_ahead, discard_shared_pages
from paceline.system.socket_frames import receive_frame, send_frame
from paceline.system.system_calls import allocate_file_range, memfd_create, start_read_ahead, start_writeback

CHUNK_BYTES = 4 << 20  # chunk size for copying a whole table, which bounds the memory used
HAS_MEMORY_FILES = CAN_REMAP_MEMORY  # other systems use temporary files on disk instead
_MIN_FILE_BYTES = 1 << 14
# Size of one read-ahead request. The kernel truncates larger requests on some devices.
_READ_AHEAD_BYTES = 1 << 17


class RowDirectory:
    """Opens the files of a store. If ``path`` is None, the files are anonymous. ``supervisor_socket``: where to ask for
    memory files; without it, they are ordinary files in ``path``. Methods raise HostError."""

    def __init__(self, path: Path | None = None, supervisor_socket: bytes = b"") -> None:
        self.path = path
        self._supervisor_socket = supervisor_socket
        self._disk_path = path or Path(disk_temp_directory())

    def subdirectory(self, name: str) -> RowDirectory:
        assert self.path is not None
        with suppress(OSError):  # if this fails, opening the first file raises the error
            (self.path / name).mkdir(exist_ok=True)
        return RowDirectory(self.path / name, self._supervisor_socket)

    def open_in_memory(self, name: str) -> MappedFile:
        try:
            if self.path is None and HAS_MEMORY_FILES:
                return MappedFile(memfd_create(f"embedding-{name}"), self._disk_path, is_sparse=True)
            self._ask_supervisor(name)
            return MappedFile(self._open_descriptor(name), self._disk_path, is_sparse=bool(self._supervisor_socket))
        except OSError as error:
            raise self._open_error(error) from None

    def open_on_disk(self, name: str) -> DiskFile:
        try:
            return DiskFile(self._open_descriptor(name), self._disk_path, is_sparse=True)
        except OSError as error:
            raise self._open_error(error) from None

    def delete_all_but(self, pattern: str, kept_suffix: str) -> None:
        paths = [path for path in self.path.glob(pattern) if path.suffix != kept_suffix] if self.path else []
        for path in paths:
            path.unlink()
        if paths:
            with suppress(OSError):
                self._ask_supervisor("")

    def _ask_supervisor(self, name: str) -> None:
        """Asks the supervisor to free deleted memory files, and to create the file ``name`` unless ``name`` is ""."""
        if self._supervisor_socket:
            with connect_locally(self._supervisor_socket[1:].decode(), None)[0] as sock:
                send_frame(sock, os.fsencode(self._disk_path / name) if name else b"")
                if code := int.from_bytes(receive_frame(sock, 4), "little"):
                    raise OSError(code, os.strerror(code))

    def _open_descriptor(self, name: str) -> int:
        if self.path is not None:
            return open_file(self.path / name, os.O_RDWR | os.O_CREAT, 0o600)
        with tempfile.TemporaryFile(dir=self._disk_path) as file:
            return os.dup(file.fileno())

    def _open_error(self, error: OSError) -> HostError:
        return HostError(
            f"a file for an Embedding's rows cannot be opened in {self._disk_path}: {error.strerror or error}",
            fix="make sure that the directory is writable and has free space, or set TMPDIR to another one",
        )


class MappedFile:
    """A growable memory-mapped file, which closes ``fd`` when it is deleted. ``data``: the mapped bytes.

    Unless ``is_sparse``, disk space is preallocated, so that a full disk raises HostError instead of SIGBUS.
    """

    def __init__(self, fd: int, directory: Path, *, is_sparse: bool) -> None:
        self.fd = fd
        self._directory = directory
        self._is_sparse = is_sparse
        weakref.finalize(self, os.close, fd)
        raise_open_file_limit(fd)
        self.data: Array = np.zeros(0, np.uint8)

    def reserve(self, size_bytes: int) -> Array:
        """Returns the first ``size_bytes`` of ``data``, extending the file if needed. Only one process at a time may
        extend it. Earlier views stay valid. Raises HostError."""
        if size_bytes > len(self.data):
            old_bytes = os.fstat(self.fd).st_size
            try:
                if size_bytes > old_bytes:
                    self._extend(max(size_bytes, 2 * old_bytes, _MIN_FILE_BYTES))
                self._map()
            except OSError as error:
                with suppress(OSError):  # Windows cannot shorten a mapped file
                    os.ftruncate(self.fd, old_bytes)  # a failed reservation may have taken all free space
                raise self._no_room_error(error) from None
        return self.data[:size_bytes]

    def release(self, start: int, stop: int) -> None:
        """Punches a hole: frees the memory of the whole pages in the byte range ``[start, stop)``."""
        if self._is_sparse:
            discard_shared_pages(self.data.ctypes.data + start, stop - start, mmap.PAGESIZE)

    def use_huge_pages(self, start: int, stop: int) -> None:
        """Puts the bytes ``[start, stop)`` and their surroundings into huge pages, unless the file is small. With small
        pages, translating the address of a random row takes longer than reading the row."""
        if self._is_sparse and stop > 2 * segment.HUGE_PAGE_BYTES:
            stop = min(-(-stop // segment.HUGE_PAGE_BYTES) * segment.HUGE_PAGE_BYTES, len(self.data))
            # Touch the pages first: Linux skips ranges in which no page is mapped.
            self.data[start : stop : segment.HUGE_PAGE_BYTES // 2].copy()
            segment.use_huge_pages(self.data.data, [(start - start % segment.HUGE_PAGE_BYTES, stop)])

    def _extend(self, size_bytes: int) -> None:
        if self._is_sparse:
            resize_sparse(self.fd, size_bytes)
        else:
            allocate_file_range(self.fd, 0, size_bytes)

    def _map(self) -> None:
        size_bytes = os.fstat(self.fd).st_size
        is_large = HAS_MEMORY_FILES and self._is_sparse and size_bytes >= segment.HUGE_PAGE_BYTES
        memory = segment.map_huge_page_aligned(self.fd, size_bytes) if is_large else mmap.mmap(self.fd, size_bytes)
        self.data = np.frombuffer(memory, np.uint8)

    def _no_room_error(self, error: OSError) -> HostError:
        return HostError(
            f"{self._directory} has no room for the rows of an Embedding: {error.strerror}",
            fix="free some space there, or set TMPDIR to a larger disk",
        )


class DiskFile(MappedFile):
    """A file that is written in large pieces and mapped read-only, so that Linux writes each page to disk only once."""

    def write(self, offset: int, data: Array) -> None:
        """Writes ``data`` at byte ``offset``. Raises HostError."""
        written = 0
        try:
            while written < len(data):
                written += write_at(self.fd, data[written:].data, offset + written)
        except OSError as error:
            raise self._no_room_error(error) from None
        # Start writeback without evicting the pages: a cgroup stalls when it fills up with dirty pages.
        start_writeback(self.fd, offset, len(data))

    def read_ahead(self, offsets: Array, size_bytes: int) -> None:
        """Asks the kernel to prefetch ``size_bytes`` at each offset from disk. Does not block."""
        starts = np.sort(offsets)
        is_first = np.ones(len(starts), bool)  # True where a new read-ahead request begins; nearby pieces share one
        is_first[1:] = (np.diff(starts) > size_bytes + mmap.PAGESIZE) | (np.diff(starts // _READ_AHEAD_BYTES) > 0)
        stops = starts[np.roll(is_first, -1)] + size_bytes
        for start, stop in zip(starts[is_first].tolist(), stops.tolist(), strict=True):
            start_read_ahead(self.fd, start, stop - start)

    def _map(self) -> None:
        memory = mmap.mmap(self.fd, 0, access=mmap.ACCESS_READ)
        disable_read_ahead(memory)  # a lookup needs only the page of its row
        self.data = np.frombuffer(memory, np.uint8)


def rows_per_chunk(record_bytes: int) -> int:
    """Returns the number of records in one chunk, for copying a table chunk by chunk."""
    return max(1, CHUNK_BYTES // record_bytes)
