"""Gives a forked process its own versions of what a fork shares with its parent: file positions, the content of files
that are open for writing, and shared memory mappings. paceline's own shared memory stays shared.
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

from paceline.system.system_calls import last_error, libc, memfd_create

_OURS = "/memfd:paceline-"
_INPUT = "/memfd:paceline-input"  # the standard input so far, to which a worker appends what it reads
_MAX_FILE_BYTES = 16 << 20  # a larger file that is open for reading and writing is not copied, but becomes read-only
_MAX_MAPPED_BYTES = 256 << 20  # most shared memory without a file that is copied
_MAP_FIXED, _MAP_NORESERVE = 0x10, 0x4000
_MEMORY_DEVICES = 1  # the major number of /dev/null, /dev/zero and /dev/urandom
# A writable shared mapping in /proc/self/smaps: start, stop, offset, inode, path, flags
_SHARED = re.compile(r"^(\w+)-(\w+) rw.s (\w+) \S+ (\d+) *(.*)\n(?:[A-Z].*\n)*?VmFlags:(.*)", re.MULTILINE)


def descriptors() -> dict[int, os.stat_result]:
    """Returns the open file descriptors of this process."""
    found = {}
    for number in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # the listing's own descriptor is closed
            found[number] = os.fstat(number)
    return found


def is_file(status: os.stat_result) -> bool:
    """True for what can be opened again with the same content: files, folders, disks, and devices like /dev/urandom."""
    if stat.S_ISCHR(status.st_mode):
        return os.major(status.st_rdev) == _MEMORY_DEVICES
    return stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFBLK)


def reopen_files() -> None:
    """Opens each open file again at the same position, so that reads and writes do not reach the parent process.
    Raises OSError.
    """
    import fcntl  # imported late, since Windows does not have it

    for number, status in descriptors().items():
        link, flags = f"/proc/self/fd/{number}", fcntl.fcntl(number, fcntl.F_GETFL)
        if not is_file(status) or stat.S_ISCHR(status.st_mode) or flags & os.O_PATH:
            continue
        path, access = os.readlink(link), flags & os.O_ACCMODE
        if path.startswith("anon_inode:"):
            continue
        if path.startswith(_OURS) and not path.startswith(_INPUT):
            own = os.open(link, access)
        elif access == os.O_WRONLY:
            own = os.open(os.devnull, os.O_WRONLY)
        elif access == os.O_RDWR and stat.S_ISREG(status.st_mode) and status.st_size <= _MAX_FILE_BYTES:
            own = memfd_create("copy")
            os.write(own, os.pread(number, status.st_size, 0))
            fcntl.fcntl(own, fcntl.F_SETFL, flags & os.O_APPEND)
        else:
            own = os.open(link, os.O_RDONLY)
        os.lseek(own, os.lseek(number, 0, os.SEEK_CUR), os.SEEK_SET)
        os.dup2(own, number, inheritable=os.get_inheritable(number))
        os.close(own)


def unshare_mappings() -> None:
    """Replaces the writable shared mappings, such as of ``numpy.memmap``, ``Tensor.share_memory_`` and
    ``multiprocessing.Value``, by private ones with the same content. Raises OSError.
    """
    opened = {os.readlink(f"/proc/self/fd/{number}"): number for number in descriptors()}
    left_bytes = _MAX_MAPPED_BYTES
    for found in _SHARED.finditer(Path("/proc/self/smaps").read_text(errors="surrogateescape")):
        start, stop, offset = (int(text, 16) for text in found.group(1, 2, 3))
        inode, path, size_bytes = int(found[4]), found[5], stop - start
        # ``segment.map_aligned`` leaves unused address space, marked "no reserve". Reading it would allocate memory.
        if path.startswith(_OURS) or (path.startswith("/dev/zero") and "nr" in found[6].split()):
            continue
        if (file := _open_mapped(f"/proc/self/fd/{opened[path]}" if path in opened else path, inode)) is not None:
            _map_private(start, size_bytes, file, offset)
            os.close(file)
        elif (left_bytes := left_bytes - size_bytes) < 0:
            raise OSError(errno.ENOMEM, f"the script has over {_MAX_MAPPED_BYTES >> 20} MB of anonymous shared memory")
        elif not path.startswith(("anon_inode:", "/dev/")) or path.startswith(("/dev/zero", "/dev/shm/")):  # no device
            content = ctypes.string_at(start, size_bytes)
            _map_private(start, size_bytes, -1, 0)
            ctypes.memmove(start, content, size_bytes)


def _open_mapped(path: str, inode: int) -> int | None:
    """Opens the file of a mapping. Returns None if ``path`` is no longer that file."""
    with suppress(OSError):
        if stat.S_ISREG((status := os.stat(path)).st_mode) and status.st_ino == inode:
            return os.open(path, os.O_RDONLY)
    return None


def _map_private(start: int, size_bytes: int, file: int, offset: int) -> None:
    flags = mmap.MAP_PRIVATE | _MAP_FIXED | _MAP_NORESERVE | (mmap.MAP_ANONYMOUS if file < 0 else 0)
    if libc().mmap(start, size_bytes, mmap.PROT_READ | mmap.PROT_WRITE, flags, file, offset) != start:
        raise last_error()
