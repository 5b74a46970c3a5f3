"""Takes from a forked process every inherited way to change what other processes see.

Sockets and pipes are disconnected, shared memory becomes private or read-only, and open files get their own positions
and contents. No resource is exempt for its owner or purpose, so code that is unaware of the fork can do no harm.
"""

from __future__ import annotations

import ctypes
import gc
import mmap
import os
import re
import socket
import stat
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from paceline.system.segment import MAP_FIXED, MAP_NORESERVE
from paceline.system.system_calls import check_libc_result, errno_error, libc, memfd_create

_PACELINE_MEMFD_PREFIX = "/memfd:paceline-"
# Name of the memory file to which a worker appends the standard input that it has read.
_STDIN_MEMFD_PREFIX = "/memfd:paceline-input"
# Size limit for copying a file that is open for reading and writing. A larger file becomes read-only instead.
_MAX_COPIED_FILE_BYTES = 16 << 20
_MAX_MAPPED_BYTES = 256 << 20  # limit on the anonymous shared memory that is copied; the rest becomes read-only
_MEMORY_DEVICE_MAJOR = 1  # the major number of /dev/null, /dev/zero and /dev/urandom
# A writable shared mapping in /proc/self/smaps: start, stop, offset, inode, path, flags
_SHARED_MAPPING_PATTERN = re.compile(
    r"^(\w+)-(\w+) .w.s (\w+) \S+ (\d+) *(.*)\n(?:[A-Z].*\n)*?VmFlags:(.*)", re.MULTILINE
)


@contextmanager
def _garbage_collection_paused() -> Iterator[None]:
    """A finalizer could close a descriptor that is being replaced, or write to one that is still shared."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@_garbage_collection_paused()
def unshare_resources(kept_fds: Collection[int]) -> None:
    """Leaves ``kept_fds`` as the only inherited ways out of this process, which must have one thread. Raises
    OSError."""
    _disconnect_descriptors(kept_fds)
    _unshare_mappings()
    reopen_files_privately(kept_fds)


def _disconnect_descriptors(kept_fds: Collection[int]) -> None:
    """Redirects output, pipes and most devices to /dev/null, and sockets to an unused socket."""
    inherited = _stat_open_descriptors(kept_fds)
    null = os.open(os.devnull, os.O_RDWR)
    near, far = socket.socketpair()
    for fd, status in inherited.items():
        if stat.S_ISSOCK(status.st_mode) and fd not in (1, 2):
            os.dup2(near.fileno(), fd)
        elif fd in (1, 2) or not _is_reopenable(status) or _descriptor_path(fd).startswith("anon_inode:"):
            os.dup2(null, fd)
    for end in (near, far):
        end.detach()  # keeps the descriptor open after the socket object is freed


def _unshare_mappings() -> None:
    """Replaces writable shared mappings with private ones: the run's own segments, and those of ``numpy.memmap``,
    ``Tensor.share_memory_`` or ``multiprocessing.Value``. A mapping that cannot be replaced becomes read-only."""
    fd_by_file = {(_descriptor_path(fd), status.st_ino): fd for fd, status in _stat_open_descriptors().items()}
    remaining_bytes = _MAX_MAPPED_BYTES
    for mapping in _SHARED_MAPPING_PATTERN.finditer(
        Path("/proc/self/smaps").read_text(encoding="utf-8", errors="surrogateescape")
    ):
        start, stop, offset = (int(text, 16) for text in mapping.group(1, 2, 3))
        inode = int(mapping[4])
        path = mapping[5]
        size_bytes = stop - start
        check_libc_result(libc().mprotect(start, size_bytes, mmap.PROT_READ))
        source = f"/proc/self/fd/{fd_by_file[path, inode]}" if (path, inode) in fd_by_file else path
        if (file := _open_mapped_file(source, inode)) is not None:
            with suppress(OSError):  # ``ulimit -d`` counts private mappings
                _map_private(start, size_bytes, file, offset)
            os.close(file)
        elif size_bytes <= remaining_bytes and _is_safe_to_copy(path, flags=mapping[6].split()):
            remaining_bytes -= size_bytes
            content = ctypes.string_at(start, size_bytes)
            _map_private(start, size_bytes, -1, 0)
            ctypes.memmove(start, content, size_bytes)


def _is_safe_to_copy(path: str, flags: Collection[str]) -> bool:
    """False for a device, and for the unused address space of ``segment.map_huge_page_aligned``, which is marked "no
    reserve". Reading that would allocate memory."""
    if path.startswith("/dev/zero"):
        return "nr" not in flags
    return path.startswith("/dev/shm/") or not path.startswith(("anon_inode:", "/dev/"))


def _open_mapped_file(path: str, inode: int) -> int | None:
    """Opens the file of a mapping. Returns None if ``path`` no longer refers to that file."""
    with suppress(OSError):
        if stat.S_ISREG((status := os.stat(path)).st_mode) and status.st_ino == inode:
            return os.open(path, os.O_RDONLY)
    return None


def _map_private(start: int, size_bytes: int, file: int, offset: int) -> None:
    flags = mmap.MAP_PRIVATE | MAP_FIXED | MAP_NORESERVE | (mmap.MAP_ANONYMOUS if file < 0 else 0)
    if libc().mmap(start, size_bytes, mmap.PROT_READ | mmap.PROT_WRITE, flags, file, offset) != start:
        raise errno_error()


@_garbage_collection_paused()
def reopen_files_privately(kept_fds: Collection[int]) -> None:
    """Opens each open file again at the same position, so that reads and writes do not reach the parent process.
    Raises OSError.
    """
    import fcntl  # imported late, since Windows does not have it

    mapped_inodes = {int(line.split()[4]) for line in Path("/proc/self/maps").read_bytes().splitlines()}
    for fd, status in _stat_open_descriptors(kept_fds).items():
        flags = fcntl.fcntl(fd, fcntl.F_GETFL)
        path = _descriptor_path(fd)
        is_file = _is_reopenable(status) and not stat.S_ISCHR(status.st_mode) and not path.startswith("anon_inode:")
        if not is_file or flags & os.O_PATH:
            continue
        access = flags & os.O_ACCMODE
        is_segment = path.startswith(_PACELINE_MEMFD_PREFIX) and not path.startswith(_STDIN_MEMFD_PREFIX)
        # A deleted file that is memory-mapped needs no copy, since its mapping is already copy-on-write. A large model
        # may keep each weight in such a file.
        is_memory = is_segment or (not status.st_nlink and status.st_ino in mapped_inodes)
        is_worth_copying = stat.S_ISREG(status.st_mode) and status.st_size <= _MAX_COPIED_FILE_BYTES and not is_memory
        if access == os.O_WRONLY:
            new_fd = os.open(os.devnull, os.O_WRONLY)
        elif access == os.O_RDWR and is_worth_copying:
            new_fd = memfd_create("copy")
            os.write(new_fd, os.pread(fd, status.st_size, 0))
            fcntl.fcntl(new_fd, fcntl.F_SETFL, flags & os.O_APPEND)
        else:
            new_fd = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY)
        os.lseek(new_fd, os.lseek(fd, 0, os.SEEK_CUR), os.SEEK_SET)
        os.dup2(new_fd, fd, inheritable=os.get_inheritable(fd))
        os.close(new_fd)


def _stat_open_descriptors(excluded_fds: Collection[int] = ()) -> dict[int, os.stat_result]:
    statuses = {}
    for fd in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # the descriptor that ``listdir`` used is already closed
            statuses[fd] = os.fstat(fd)
    return {fd: status for fd, status in statuses.items() if fd not in excluded_fds}


def _descriptor_path(fd: int) -> str:
    return os.readlink(f"/proc/self/fd/{fd}")


def _is_reopenable(status: os.stat_result) -> bool:
    """True if reopening gives the same content: for files, directories, disks, and devices like /dev/urandom."""
    if stat.S_ISCHR(status.st_mode):
        return os.major(status.st_rdev) == _MEMORY_DEVICE_MAJOR
    return stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFBLK)
