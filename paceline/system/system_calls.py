"""Calls functions of the C library and of Linux that Python does not offer, or their counterparts on other systems.

Some Pythons lack functions that others have: conda's, for example, are compiled for older versions of the C library,
so their ``os`` has no ``memfd_create`` and no ``pidfd_open``.
"""

from __future__ import annotations

import ctypes
import errno
import os
import select
import sys
import tempfile
from collections.abc import Iterable
from functools import cache

from paceline.system.file_io import open_file
from paceline.system.operating_system import IS_LINUX

_MFD_CLOEXEC = 1
_MFD_ALLOW_SEALING = 2
_F_ADD_SEALS = 1033
_F_GET_SEALS = 1034
_F_SEAL_SEAL = 1
_F_SEAL_SHRINK = 2
_F_SEAL_GROW = 4
_F_SEAL_WRITE = 8
_CONTENT_SEALS = _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_WRITE
_FALLOC_FL_KEEP_SIZE = 1
# numbers of system calls, the same on every processor
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434
_SIGKILL = 9


@cache
def libc() -> ctypes.CDLL:
    library = ctypes.CDLL("ucrtbase" if sys.platform == "win32" else None, use_errno=True)
    if not IS_LINUX:
        return library
    library.syscall.restype = ctypes.c_long
    library.mmap.restype = ctypes.c_void_p
    library.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
    library.mprotect.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
    library.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
    library.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_long, ctypes.c_long]
    return library


def check_libc_result(result: int) -> int:
    """Returns the result of a C function. Raises OSError if the result is negative."""
    if result < 0:
        raise errno_error()
    return result


def errno_error() -> OSError:
    code = ctypes.get_errno()
    return OSError(code, os.strerror(code))


def memfd_create(name: str) -> int:
    """Creates an empty in-memory file, which is freed with its last descriptor and mapping. Returns its descriptor,
    which programs that this process starts do not inherit. ``name`` appears only in /proc.

    On other systems, this is a temporary file, which the kernel may write to the disk.
    """
    if sys.platform == "win32":
        path = os.path.join(tempfile.gettempdir(), f"paceline-{os.urandom(8).hex()}")
        return open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_TEMPORARY, 0o600)
    if not IS_LINUX:
        with tempfile.TemporaryFile(prefix="paceline-") as file:
            return os.dup(file.fileno())
    flags = _MFD_CLOEXEC | _MFD_ALLOW_SEALING
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    return check_libc_result(libc().memfd_create(os.fsencode(name), flags))


def seal_size(memfd: int) -> None:
    """Prevents all processes from changing the size of a file made by ``memfd_create``."""
    if IS_LINUX:
        check_libc_result(libc().fcntl(memfd, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_SEAL))


def seal_content(memfd: int) -> None:
    """Prevents all processes from changing the file. Raises OSError while it has a writable shared mapping."""
    check_libc_result(libc().fcntl(memfd, _F_ADD_SEALS, _CONTENT_SEALS))


def is_content_sealed(memfd: int) -> bool:
    return check_libc_result(libc().fcntl(memfd, _F_GET_SEALS)) & _CONTENT_SEALS == _CONTENT_SEALS


def reserve_disk_space(fd: int, start: int, size_bytes: int) -> None:
    """Allocates disk space for a range of a file, even beyond its end, without changing the file's size. Raises
    OSError, for example on file systems that do not support this."""
    if not IS_LINUX:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    check_libc_result(libc().fallocate(fd, _FALLOC_FL_KEEP_SIZE, start, size_bytes))


def allocate_file_range(fd: int, start: int, size_bytes: int) -> None:
    """Allocates disk space for a range of a non-sparse file, and extends the file if needed. Raises OSError."""
    if IS_LINUX:
        os.posix_fallocate(fd, start, size_bytes)
        return
    position = os.lseek(fd, 0, os.SEEK_CUR)  # fallback for macOS and Windows: append zeros
    try:
        remaining_bytes = start + size_bytes - os.lseek(fd, 0, os.SEEK_END)
        while remaining_bytes > 0:
            remaining_bytes -= os.write(fd, bytes(min(remaining_bytes, 1 << 20)))
    finally:
        os.lseek(fd, position, os.SEEK_SET)


def start_writeback(fd: int, start: int, size_bytes: int) -> None:
    if IS_LINUX:
        os.posix_fadvise(fd, start, size_bytes, os.POSIX_FADV_DONTNEED)


def start_read_ahead(fd: int, start: int, size_bytes: int) -> None:
    if IS_LINUX:
        os.posix_fadvise(fd, start, size_bytes, os.POSIX_FADV_WILLNEED)


def pidfd_open(pid: int) -> int:
    """Returns a descriptor of the process, which becomes readable when the process ends."""
    return check_libc_result(libc().syscall(_PIDFD_OPEN, ctypes.c_int(pid), 0))


def pidfd_kill(pidfd: int) -> None:
    """Sends SIGKILL to the process of a descriptor from ``pidfd_open``. Raises ProcessLookupError if it has ended."""
    check_libc_result(libc().syscall(_PIDFD_SEND_SIGNAL, pidfd, _SIGKILL, None, 0))


def wait_readable(descriptors: Iterable[int], timeout_s: float | None = None) -> list[int]:
    """Returns the descriptors that are readable or closed; [] after the timeout. On Windows, only for sockets."""
    if not IS_LINUX:  # poll of macOS does not work for terminals
        return select.select([*descriptors], [], [], timeout_s)[0]
    poll = select.poll()  # ``select.select`` fails for descriptors above 1023
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poll.poll(None if timeout_s is None else 1000 * timeout_s)]
