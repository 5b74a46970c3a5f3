"""Creates and maps memory that the processes of one host share: memfds of fixed size, reserved in advance.

``multiprocessing.shared_memory`` is not used: on CPython 3.11 its resource tracker unlinks a segment when any attached
process ends, even if the creator still uses it. A memfd has no name, so a crash leaves nothing behind.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import shutil
import sys
import tempfile
import weakref
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from paceline.errors import HostError
from paceline.system.file_io import free_disk_bytes, resize_sparse
from paceline.system.host_limits import page_cache_capacity_bytes
from paceline.system.operating_system import IS_LINUX
from paceline.system.system_calls import allocate_file_range, errno_error, libc, memfd_create, seal_size

# Parts of shared memory that hold one area per worker, each as (start, bytes per area, number of areas). A worker's
# area is allocated when the worker starts. With 0 areas, pages are allocated only when they are written.
type PerWorkerRegions = Sequence[tuple[int, int, int]]
type MappedMemory = mmap.mmap | memoryview

PAGE_BYTES = 4096
HUGE_PAGE_BYTES = 2 << 20  # the huge page size on x86-64, and on ARM with 4 KiB base pages
_MADV_COLLAPSE = 25  # added in Linux 6.1; CPython 3.11's mmap lacks this constant
MAP_FIXED = 0x10
MAP_NORESERVE = 0x4000
_MAP_FAILED = ctypes.c_void_p(-1).value


def round_up_to_page(size_bytes: int) -> int:
    return -(-size_bytes // PAGE_BYTES) * PAGE_BYTES


def create(name: str, size_bytes: int, per_worker_regions: PerWorkerRegions = (), num_workers: int = 0) -> int:
    """Creates shared memory of zeros and returns its file descriptor. ``per_worker_regions``: ranges with an area for
    each worker. Only the areas of the first ``num_workers`` workers are reserved.

    Raises HostError if the host has too little memory. Without the reservation, a later write would end the process by
    SIGBUS.
    """
    fd = memfd_create(f"paceline-{name}")
    try:
        total_bytes = round_up_to_page(max(size_bytes, 1))
        _reserve_ranges(fd, name, reserved_ranges(total_bytes, per_worker_regions, num_workers), total_bytes)
    except HostError:
        os.close(fd)
        raise
    seal_size(fd)  # if the segment were shortened, every process that maps it would get a SIGBUS
    return fd


def create_on_disk(directory: Path, size_bytes: int) -> int | None:
    """Like ``create``, but in a file without a name, whose pages the kernel can evict. Reserves nothing, since most
    of it may stay unused. Returns None unless the file system has room for twice the size."""
    with suppress(OSError), tempfile.TemporaryFile(dir=directory) as file:
        if shutil.disk_usage(directory).free > 2 * size_bytes:
            resize_sparse(file.fileno(), round_up_to_page(size_bytes))
            mmap.mmap(file.fileno(), PAGE_BYTES).close()  # some network and FUSE file systems refuse that
            return os.dup(file.fileno())
    return None


def reserve_worker_memory(fd: int, name: str, per_worker_regions: PerWorkerRegions, rank: int) -> None:
    """Reserves the memory of one more worker, whose rank is ``rank``. Raises HostError."""
    _reserve_ranges(fd, name, _worker_ranges(per_worker_regions, rank))


def reserve_own_memory(fd: int, memory: MappedMemory, per_worker_regions: PerWorkerRegions, rank: int) -> None:
    """Reserves the areas of worker ``rank`` in huge pages. Does not check for free memory, since they are reserved
    already, or the worker has just freed as much. Raises HostError."""
    ranges = _worker_ranges(per_worker_regions, rank)
    _allocate_ranges(fd, f"worker {rank}", ranges)
    use_huge_pages(memory, ranges)


def _worker_ranges(per_worker_regions: PerWorkerRegions, rank: int) -> list[tuple[int, int]]:
    return [
        (start + rank * area_bytes, start + (rank + 1) * area_bytes)
        for start, area_bytes, count in per_worker_regions
        if count
    ]


def reserved_ranges(size_bytes: int, per_worker_regions: PerWorkerRegions, num_workers: int) -> list[tuple[int, int]]:
    """Returns the ranges ``[start, stop)`` of a segment that are reserved for the first ``num_workers`` workers."""
    ranges = []
    previous_end = 0
    for start, area_bytes, count in sorted(per_worker_regions):
        ranges.append((previous_end, start + min(num_workers, count) * area_bytes))
        previous_end = start + max(count, 1) * area_bytes
    return [(start, stop) for start, stop in (*ranges, (previous_end, size_bytes)) if start < stop]


def _reserve_ranges(fd: int, name: str, ranges: Sequence[tuple[int, int]], total_bytes: int = 0) -> None:
    size_bytes = sum(stop - start for start, stop in ranges)
    free = page_cache_capacity_bytes()  # a checkpoint that was just read may fill the cache
    if size_bytes > free:
        raise HostError(
            f"{name} needs {_format_mb(size_bytes)} of shared memory; this machine has {_format_mb(free)} left",
            why="parameters and optimizer state are kept once, gradients once per worker, and with "
            "--batches-per-step also once per batch of a step",
            fix="use fewer workers (--workers), a smaller model, or an optimizer with less state, such as SGD",
        )
    _allocate_ranges(fd, name, ranges, total_bytes)


def _allocate_ranges(fd: int, name: str, ranges: Sequence[tuple[int, int]], total_bytes: int = 0) -> None:
    size_bytes = sum(stop - start for start, stop in ranges)
    try:
        if total_bytes:
            resize_sparse(fd, total_bytes)
        if IS_LINUX:
            for start, stop in ranges:
                os.posix_fallocate(fd, start, stop - start)
        elif size_bytes > free_disk_bytes(tempfile.gettempdir()):
            raise OSError(errno.ENOSPC, f"{tempfile.gettempdir()} has no room for it")
    except OSError as error:
        raise HostError(
            f"{name} needs {_format_mb(size_bytes)} of shared memory, which could not be reserved: {error.strerror}",
            why="this container or user has a memory limit" if IS_LINUX else "shared memory is a temporary file",
            fix=("raise the limit" if IS_LINUX else "make room")
            + ", or use fewer workers (--workers) or a smaller model",
        ) from None


def attach(fd: int) -> memoryview:
    """Maps the whole segment, readable and writable. The descriptor may be closed afterwards: the mapping keeps a
    duplicate, with which a fork can make it private (``unshare_resources.py``). Raises HostError."""
    size_bytes = os.fstat(fd).st_size
    try:
        if not IS_LINUX or size_bytes < HUGE_PAGE_BYTES:
            return memoryview(mmap.mmap(fd, size_bytes))
        memory = map_huge_page_aligned(fd, size_bytes)
        weakref.finalize(memory.obj, os.close, os.dup(fd)).atexit = False
        return memory
    except OSError as error:
        raise HostError(
            f"{_format_mb(size_bytes)} of shared memory could not be mapped: {error.strerror}",
            why="this process has a limit of address space (ulimit -v) or of memory mappings",
            fix="raise the limit: ulimit -v unlimited; or use fewer workers (--workers)",
        ) from None


def map_huge_page_aligned(fd: int, size_bytes: int, offset: int = 0, sharing_flag: int | None = None) -> memoryview:
    """Maps a file from ``offset`` on, at an address that is a multiple of HUGE_PAGE_BYTES, as ``use_huge_pages`` needs.
    ``sharing_flag``: MAP_PRIVATE, or None for MAP_SHARED. Raises OSError.

    The file is mapped over part of a larger ``mmap`` object, so Python unmaps both when the last view is gone.
    Unmapping in a weakref callback would be too early: destructors that run later may still write to the memory.
    """
    if not IS_LINUX:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    # Use MAP_SHARED, since MAP_PRIVATE would count towards this process's limit of data memory (ulimit -d).
    reservation = mmap.mmap(
        -1, size_bytes + HUGE_PAGE_BYTES, flags=mmap.MAP_SHARED | mmap.MAP_ANONYMOUS | MAP_NORESERVE
    )
    start = mapped_address(reservation)
    aligned = -(-start // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES
    access = mmap.PROT_READ | mmap.PROT_WRITE
    flags = (sharing_flag or mmap.MAP_SHARED) | MAP_FIXED
    if libc().mmap(aligned, size_bytes, access, flags, fd, offset) == _MAP_FAILED:
        raise errno_error()
    return memoryview(reservation)[aligned - start :][:size_bytes]


def allocate_lazily(size_bytes: int) -> mmap.mmap:
    """Returns zeroed memory that is not shared. Pages take memory when they are written."""
    if sys.platform == "win32":
        return mmap.mmap(-1, size_bytes)
    else:
        return mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)


def allocate_private(size_bytes: int) -> mmap.mmap:
    """Like ``allocate_lazily``, but in huge pages if possible."""
    memory = allocate_lazily(size_bytes)
    if IS_LINUX and size_bytes >= HUGE_PAGE_BYTES:
        with suppress(OSError):  # this kernel has no huge pages
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def reserve_and_map_file(descriptor: int, size_bytes: int, directory: str | Path) -> mmap.mmap:
    """Maps the whole file, after making it at least ``size_bytes`` long. Reserves the disk space, since a write to a
    full disk would kill the process with SIGBUS. ``directory`` is used in error messages. Raises HostError."""
    try:
        allocate_file_range(descriptor, 0, size_bytes)
    except OSError as error:
        raise HostError(
            f"{directory} has no room for a file of {_format_mb(size_bytes)}: {error.strerror}",
            fix="free some space there",
        ) from None
    return mmap.mmap(descriptor, 0)


def use_huge_pages(memory: MappedMemory, ranges: Iterable[tuple[int, int]]) -> None:
    """Moves the ranges ``[start, stop)`` of a mapping into huge pages, for all processes that map it.

    With small pages, a step that reads several vectors at once spends half its time on address translation. Does
    nothing if the kernel has no huge pages left or does not support this.
    """
    if not IS_LINUX:
        return
    start = mapped_address(memory)
    for first, stop in ranges:
        lowest = -(-(start + first) // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES
        size = (start + stop - lowest) // HUGE_PAGE_BYTES * HUGE_PAGE_BYTES
        if size > 0:
            libc().madvise(lowest, size, _MADV_COLLAPSE)


def mapped_address(memory: MappedMemory) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(getattr(memory, "raw", memory)))  # unwraps an ``AtomicWords``


def _format_mb(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:,.1f} MB"
