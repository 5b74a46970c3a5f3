"""Moves memory to deleted files, which are mapped at the same addresses. So every pointer and tensor stays valid.

The pages then belong to the page cache, which the kernel frees when memory is short. No thread or process may write to
memory while it moves.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import re
import shutil
import struct
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from paceline.system.segment import MAP_FIXED, MappedMemory, mapped_address
from paceline.system.system_calls import errno_error, libc

FILE_PREFIX = "paceline-offloaded-"
# A segment that can move begins with these words: the process ID and descriptor of its copy, or zeros.
FORWARDING_WORDS = 2
_FORWARDING = struct.Struct(f"{FORWARDING_WORDS}Q")
_MIN_FREE_DISK_BYTES = 1 << 30
_CHUNK_BYTES = 4 << 20
_MAX_MAPPINGS = 30_000  # by default, Linux allows a process 65,530


class WritableMapping(NamedTuple):
    addresses: range
    is_shared: bool
    offset: int
    file_id: str  # device and inode


def writable_mappings() -> list[WritableMapping]:
    """Returns this process's writable memory mappings, sorted by address."""
    maps = Path("/proc/self/maps").read_text(encoding="utf-8", errors="surrogateescape")
    return [
        WritableMapping(range(int(start, 16), int(stop, 16)), kind == "s", int(offset, 16), file_id)
        for start, stop, kind, offset, file_id in re.findall(r"^(\w+)-(\w+) rw-(.) (\w+) (\S+ \d+)", maps, re.MULTILINE)
    ]


def disk_temp_directory() -> str:
    """Returns the directory for temporary files that may be larger than memory."""
    # /tmp is in memory on some systems, /var/tmp is not
    is_usable = os.access("/var/tmp", os.W_OK | os.X_OK)  # a container's root file system may be read-only
    return "/var/tmp" if is_usable and not os.environ.get("TMPDIR") else tempfile.gettempdir()


def offload_private_pages(ranges: Sequence[range]) -> None:
    """Moves these page-aligned addresses of private memory. A page returns to memory when it is written. The caller
    must not free them: an allocator may expect zeros in pages that it has discarded. Raises OSError."""
    if not ranges:
        return
    if len(writable_mappings()) + 2 * len(ranges) > _MAX_MAPPINGS:
        raise OSError(errno.ENOMEM, "the process has too many memory mappings")
    with _create_file(sum(map(len, ranges))) as fd, open(fd, "wb", closefd=False) as file:
        for addresses in ranges:
            offset = file.tell()
            file.write((ctypes.c_char * len(addresses)).from_address(addresses.start))
            file.flush()
            _map_at(addresses, mmap.MAP_PRIVATE, fd, offset)


def offload_segment(memory: MappedMemory, fd: int) -> None:
    """Moves the shared memory ``fd``, which this process has mapped as ``memory``. Every other process must then call
    ``follow_segment`` before it uses the memory, while ``fd`` is open. Raises OSError, and then nothing has moved."""
    if FILE_PREFIX in os.readlink(f"/proc/self/fd/{fd}"):
        return
    status = os.fstat(fd)
    with _create_file(status.st_blocks * 512) as copy:
        os.ftruncate(copy, status.st_size)
        for start, stop in _data_ranges(fd):
            os.lseek(copy, start, os.SEEK_SET)
            offset = start
            while offset < stop:
                offset += os.sendfile(copy, fd, offset, min(stop - offset, _CHUNK_BYTES))
        os.close(os.open(f"/proc/{os.getpid()}/fd/{copy}", os.O_RDWR))  # as the other processes will
        _FORWARDING.pack_into(memory, 0, os.getpid(), fd)
        _replace_segment(memory, copy)


def follow_segment(memory: MappedMemory) -> None:
    """Maps the file to which another process has moved this shared memory, if it has. Raises OSError."""
    pid, fd = _FORWARDING.unpack_from(memory)
    if pid:
        with open(f"/proc/{pid}/fd/{fd}", "r+b") as copy:
            _replace_segment(memory, copy.fileno())


def find_descriptors(memory: MappedMemory) -> list[int]:
    """Returns this process's descriptors of the file that is mapped as ``memory``."""
    file_id = _mappings_of_same_file(memory)[0].file_id
    found = []
    for fd in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # closed meanwhile
            status = os.fstat(fd)
            if f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x} {status.st_ino}" == file_id:
                found.append(fd)
    return found


def _replace_segment(memory: MappedMemory, copy: int) -> None:
    """Replaces every descriptor and mapping of the segment, since a single one would keep all its memory."""
    mappings = _mappings_of_same_file(memory)
    for fd in find_descriptors(memory):
        os.dup2(copy, fd, inheritable=False)
    for mapping in mappings:
        if mapping.is_shared:
            _map_at(mapping.addresses, mmap.MAP_SHARED, copy, mapping.offset)
    with suppress(OSError):  # then they keep their values in memory
        offload_private_pages([mapping.addresses for mapping in mappings if not mapping.is_shared])


def _mappings_of_same_file(memory: MappedMemory) -> list[WritableMapping]:
    mappings = writable_mappings()
    address = mapped_address(memory)
    file_id = next(mapping.file_id for mapping in mappings if address in mapping.addresses)
    return [mapping for mapping in mappings if mapping.file_id == file_id]


@contextmanager
def _create_file(size_bytes: int) -> Iterator[int]:
    directory = disk_temp_directory()
    if shutil.disk_usage(directory).free < 2 * size_bytes + _MIN_FREE_DISK_BYTES:
        raise OSError(errno.ENOSPC, f"{directory} has too little room")
    fd, path = tempfile.mkstemp(prefix=FILE_PREFIX, dir=directory)
    try:
        os.unlink(path)
        os.ftruncate(fd, mmap.PAGESIZE)
        mmap.mmap(fd, mmap.PAGESIZE).close()  # some network and FUSE file systems refuse that
        yield fd
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # starts writing the pages to the disk
    finally:
        os.close(fd)


def _data_ranges(fd: int) -> Iterable[tuple[int, int]]:
    """Yields the ranges ``[start, stop)`` between a file's holes."""
    stop = 0
    while True:
        try:
            start = os.lseek(fd, stop, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return
        stop = os.lseek(fd, start, os.SEEK_HOLE)
        yield start, stop


def _map_at(addresses: range, sharing_flag: int, fd: int, offset: int) -> None:
    access = mmap.PROT_READ | mmap.PROT_WRITE
    if libc().mmap(addresses.start, len(addresses), access, sharing_flag | MAP_FIXED, fd, offset) != addresses.start:
        raise errno_error()
