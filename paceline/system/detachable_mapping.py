"""Maps a range of shared memory a second time, so that it can later become a private copy at the same address."""

from __future__ import annotations

import mmap

from paceline.system import segment
from paceline.system.system_calls import errno_error, libc


class DetachableMapping:
    """Maps the bytes ``[start, stop)`` of the shared memory ``fd`` as ``memory``. Raises OSError."""

    def __init__(self, fd: int, start: int, stop: int) -> None:
        first = start // segment.HUGE_PAGE_BYTES * segment.HUGE_PAGE_BYTES
        self.memory = segment.map_huge_page_aligned(fd, stop - first, first)[start - first :]
        self.address = segment.mapped_address(self.memory)
        self._fd = fd
        self._start = start

    def detach(self) -> None:
        """Replaces the memory with a private copy. Call it at most once, while ``fd`` is open. Raises OSError."""
        # Linux populates a writable private mapping by write faults, which copy each page.
        self._remap(mmap.MAP_PRIVATE | mmap.MAP_POPULATE)

    def detach_on_write(self) -> None:
        """Like ``detach``, but a page shows the shared memory's changes until this process writes to it."""
        self._remap(mmap.MAP_PRIVATE)

    def _remap(self, flags: int) -> None:
        padding = self._start % mmap.PAGESIZE
        address = self.address - padding
        size = padding + len(self.memory)
        access = mmap.PROT_READ | mmap.PROT_WRITE
        if libc().mmap(address, size, access, flags | segment.MAP_FIXED, self._fd, self._start - padding) != address:
            raise errno_error()
