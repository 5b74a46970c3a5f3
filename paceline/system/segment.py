"""Creates and maps memory that the processes of one host share: memfds of fixed size, reserved in advance.

``multiprocessing.shared_memory`` is not used: on CPython 3.11 its resource tracker unlinks a segment when any attached
process ends, even if the creator still uses it. A memfd has no name, so a crash leaves nothing behind.
"""

from __future__ import annotations

import ctypes
import mmap
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from paceline.errors import HostError
from paceline.system.machine_limits import available_bytes
from paceline.system.system_calls import allocate, last_error, libc, memfd_create, seal_size

# Parts of shared memory that hold one area per worker, each as (start, bytes per area, number of areas). A worker's
# area is allocated when the worker starts. With 0 areas, pages are allocated only when they are written.
Stripes: TypeAlias = "Sequence[tuple[int, int, int]]"
Memory: TypeAlias = "mmap.mmap | memoryview"

PAGE = 4096
HUGE_PAGE = 2 << 20  # the size on x86-64, and on ARM with normal pages of 4 KiB
_MADV_COLLAPSE = 25  # Linux 6.1; not in CPython 3.11's mmap
_MAP_FIXED, _MAP_NORESERVE = 0x10, 0x4000
_MAP_FAILED = ctypes.c_void_p(-1).value


def page_up(size_bytes: int) -> int:
    return -(-size_bytes // PAGE) * PAGE


def create(name: str, size_bytes: int, by_place: Stripes = (), places: int = 0) -> int:
    """Creates shared memory of zeros and returns its file descriptor. ``by_place``: ranges with an area for each
    worker. Only the areas of the first ``places`` workers are reserved.

    Raises HostError if the host has too little memory. Without the reservation, a later write would end the process by
    SIGBUS.
    """
    fd = memfd_create(f"paceline-{name}")
    try:
        whole = page_up(max(size_bytes, 1))
        _reserve(fd, name, in_use(whole, by_place, places), whole)
    except HostError:
        os.close(fd)
        raise
    seal_size(fd)  # if the segment were shortened, every process that maps it would get a SIGBUS
    return fd


def reserve_place(fd: int, name: str, by_place: Stripes, place: int) -> None:
    """Reserves the memory of one more worker, whose rank is ``place``. Raises HostError."""
    ranges = [(start + place * each, start + (place + 1) * each) for start, each, count in by_place if count]
    _reserve(fd, name, ranges)


def in_use(size_bytes: int, by_place: Stripes, places: int) -> list[tuple[int, int]]:
    """Returns the ranges ``[start, stop)`` of a segment that are reserved for the first ``places`` workers."""
    ranges, before = [], 0
    for start, each, count in sorted(by_place):
        ranges.append((before, start + min(places, count) * each))
        before = start + max(count, 1) * each
    return [(start, stop) for start, stop in (*ranges, (before, size_bytes)) if start < stop]


def _reserve(fd: int, name: str, ranges: Sequence[tuple[int, int]], whole: int = 0) -> None:
    size_bytes, free = sum(stop - start for start, stop in ranges), available_bytes()
    if size_bytes > free:
        raise HostError(
            f"{name} needs {_mb(size_bytes)} of shared memory; this machine has {_mb(free)} left",
            why="parameters and optimizer state are kept once, gradients once per worker, and with "
            "--batches-per-step also once per batch of a step",
            fix="use fewer workers (--workers), a smaller model, or an optimizer with less state, such as SGD",
        )
    try:
        if whole:
            os.ftruncate(fd, whole)
        for start, stop in ranges:
            os.posix_fallocate(fd, start, stop - start)
    except OSError as error:
        raise HostError(
            f"{name} needs {_mb(size_bytes)} of shared memory, which could not be reserved: {error.strerror}",
            why="this container or user has a memory limit",
            fix="raise the limit, or use fewer workers (--workers) or a smaller model",
        ) from None


def attach(fd: int) -> memoryview:
    """Maps the whole segment, readable and writable. The descriptor may be closed afterwards. Raises HostError."""
    size_bytes = os.fstat(fd).st_size
    try:
        return memoryview(mmap.mmap(fd, size_bytes)) if size_bytes < HUGE_PAGE else map_aligned(fd, size_bytes)
    except OSError as error:
        raise HostError(
            f"{_mb(size_bytes)} of shared memory could not be mapped: {error.strerror}",
            why="this process has a limit of address space (ulimit -v) or of memory mappings",
            fix="raise the limit: ulimit -v unlimited; or use fewer workers (--workers)",
        ) from None


def map_aligned(fd: int, size_bytes: int, offset: int = 0, kind: int | None = None) -> memoryview:
    """Maps a file from ``offset`` on, at an address that is a multiple of HUGE_PAGE, as ``enlarge`` needs. ``kind``:
    MAP_PRIVATE, or None for MAP_SHARED. Raises OSError.

    Maps the file over a part of a larger mapping. Python unmaps both when the last view of the mapping is gone. A
    weakref callback would unmap too early, before destructors that may still write to the memory.
    """
    # Use MAP_SHARED, since MAP_PRIVATE would count towards this process's limit of data memory (ulimit -d).
    room = mmap.mmap(-1, size_bytes + HUGE_PAGE, flags=mmap.MAP_SHARED | mmap.MAP_ANONYMOUS | _MAP_NORESERVE)
    start = address(room)
    aligned = -(-start // HUGE_PAGE) * HUGE_PAGE
    access, flags = mmap.PROT_READ | mmap.PROT_WRITE, (kind or mmap.MAP_SHARED) | _MAP_FIXED
    if libc().mmap(aligned, size_bytes, access, flags, fd, offset) == _MAP_FAILED:
        raise last_error()
    return memoryview(room)[aligned - start :][:size_bytes]


def own(size_bytes: int) -> mmap.mmap:
    """Returns zeroed memory that is not shared, in huge pages if possible. Pages take memory when they are written."""
    memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if size_bytes >= HUGE_PAGE:
        with suppress(OSError):  # this kernel has no huge pages
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def map_file(descriptor: int, size_bytes: int, directory: str | Path) -> mmap.mmap:
    """Maps the whole file, after making it at least ``size_bytes`` long. Reserves the space: a write to a full disk
    would end the process by SIGBUS. Errors name ``directory``. Raises HostError."""
    try:
        allocate(descriptor, 0, size_bytes)
    except OSError as error:
        raise HostError(
            f"{directory} has no room for a file of {_mb(size_bytes)}: {error.strerror}",
            fix="free some space there",
        ) from None
    return mmap.mmap(descriptor, 0)


def enlarge(memory: Memory, ranges: Iterable[tuple[int, int]]) -> None:
    """Moves the ranges ``[start, stop)`` of a mapping into huge pages, for all processes that map it.

    With small pages, a step that reads several vectors at once spends half its time on address translation. Does
    nothing if the kernel has no huge pages left or does not support this.
    """
    start = address(memory)
    for first, stop in ranges:
        lowest = -(-(start + first) // HUGE_PAGE) * HUGE_PAGE
        size = (start + stop - lowest) // HUGE_PAGE * HUGE_PAGE
        if size > 0:
            libc().madvise(lowest, size, _MADV_COLLAPSE)


def address(memory: Memory) -> int:
    """Returns the address at which this process has mapped the memory."""
    return ctypes.addressof(ctypes.c_char.from_buffer(getattr(memory, "raw", memory)))  # unwraps an ``Ordered``


def _mb(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:,.1f} MB"
