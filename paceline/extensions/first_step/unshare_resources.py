"""Gives a forked process private copies of the resources that it would otherwise share with its parent: file positions,
the content of files that are open for writing, and shared memory mappings. paceline's own shared memory stays shared.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import re
import stat
from contextlib import suppress
from pathlib import Path

from paceline.system import offloading
from paceline.system.segment import MAP_FIXED, MAP_NORESERVE
from paceline.system.system_calls import errno_error, libc, memfd_create

_PACELINE_MEMFD_PREFIX = "/memfd:paceline-"
# Name of the memory file to which a worker appends the standard input that it has read.
_STDIN_MEMFD_PREFIX = "/memfd:paceline-input"
# Size limit for copying a file that is open for reading and writing. A larger file becomes read-only instead.
_MAX_COPIED_FILE_BYTES = 16 << 20
_MAX_MAPPED_BYTES = 256 << 20  # limit on the anonymous shared memory that is copied
_MEMORY_DEVICE_MAJOR = 1  # the major number of /dev/null, /dev/zero and /dev/urandom
# A writable shared mapping in /proc/self/smaps: start, stop, offset, inode, path, flags
_SHARED_MAPPING_PATTERN = re.compile(
    r"^(\w+)-(\w+) rw.s (\w+) \S+ (\d+) *(.*)\n(?:[A-Z].*\n)*?VmFlags:(.*)", re.MULTILINE
)


def stat_open_descriptors() -> dict[int, os.stat_result]:
    """Returns the open file descriptors of this process."""
    statuses = {}
    for fd in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # the descriptor that ``listdir`` used is already closed
            statuses[fd] = os.fstat(fd)
    return statuses


def is_reopenable(status: os.stat_result) -> bool:
    """True if reopening gives the same content: for files, directories, disks, and devices like /dev/urandom."""
    if stat.S_ISCHR(status.st_mode):
        return os.major(status.st_rdev) == _MEMORY_DEVICE_MAJOR
    return stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFBLK)


def reopen_files_privately() -> None:
    """Opens each open file again at the same position, so that reads and writes do not reach the parent process.
    Raises OSError.
    """
    import fcntl  # imported late, since Windows does not have it

    for fd, status in stat_open_descriptors().items():
        link = f"/proc/self/fd/{fd}"
        flags = fcntl.fcntl(fd, fcntl.F_GETFL)
        if not is_reopenable(status) or stat.S_ISCHR(status.st_mode) or flags & os.O_PATH:
            continue
        path = os.readlink(link)
        access = flags & os.O_ACCMODE
        if path.startswith("anon_inode:"):
            continue
        if _is_paceline_memory(path) and not path.startswith(_STDIN_MEMFD_PREFIX):
            new_fd = os.open(link, access)
        elif access == os.O_WRONLY:
            new_fd = os.open(os.devnull, os.O_WRONLY)
        elif access == os.O_RDWR and stat.S_ISREG(status.st_mode) and status.st_size <= _MAX_COPIED_FILE_BYTES:
            new_fd = memfd_create("copy")
            os.write(new_fd, os.pread(fd, status.st_size, 0))
            fcntl.fcntl(new_fd, fcntl.F_SETFL, flags & os.O_APPEND)
        else:
            new_fd = os.open(link, os.O_RDONLY)
        os.lseek(new_fd, os.lseek(fd, 0, os.SEEK_CUR), os.SEEK_SET)
        os.dup2(new_fd, fd, inheritable=os.get_inheritable(fd))
        os.close(new_fd)


def unshare_mappings() -> None:
    """Replaces writable shared mappings with private copies. Such mappings come from ``numpy.memmap``,
    ``Tensor.share_memory_`` and ``multiprocessing.Value``, for example. Raises OSError.
    """
    opened = {os.readlink(f"/proc/self/fd/{fd}"): fd for fd in stat_open_descriptors()}
    remaining_bytes = _MAX_MAPPED_BYTES
    for mapping in _SHARED_MAPPING_PATTERN.finditer(Path("/proc/self/smaps").read_text(errors="surrogateescape")):
        start, stop, offset = (int(text, 16) for text in mapping.group(1, 2, 3))
        inode = int(mapping[4])
        path = mapping[5]
        size_bytes = stop - start
        # ``segment.map_huge_page_aligned`` leaves unused address space, marked "no reserve". Reading it would allocate
        # memory.
        if _is_paceline_memory(path) or (path.startswith("/dev/zero") and "nr" in mapping[6].split()):
            continue
        if (file := _open_mapped_file(f"/proc/self/fd/{opened[path]}" if path in opened else path, inode)) is not None:
            _map_private(start, size_bytes, file, offset)
            os.close(file)
        elif (remaining_bytes := remaining_bytes - size_bytes) < 0:
            raise OSError(errno.ENOMEM, f"the script has over {_MAX_MAPPED_BYTES >> 20} MB of anonymous shared memory")
        # Skips mappings of devices.
        elif not path.startswith(("anon_inode:", "/dev/")) or path.startswith(("/dev/zero", "/dev/shm/")):
            content = ctypes.string_at(start, size_bytes)
            _map_private(start, size_bytes, -1, 0)
            ctypes.memmove(start, content, size_bytes)


def _is_paceline_memory(path: str) -> bool:
    return path.startswith(_PACELINE_MEMFD_PREFIX) or offloading.FILE_PREFIX in path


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
