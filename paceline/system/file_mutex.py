"""A mutex for the processes that share a file, which the kernel releases when its holder dies.

Threads that share one object need a mutex of their own as well.
"""

from __future__ import annotations

import os
import sys
import weakref
from typing import Protocol

from paceline.system.file_locks import FLOCK, lock_bytes, unlock_bytes
from paceline.system.operating_system import IS_LINUX
from paceline.system.processes import register_at_fork
from paceline.system.system_calls import memfd_create

if sys.platform == "win32":
    from paceline.system.windows_processes import NamedMutex
else:
    import fcntl

_lock_file_fds: list[int] = []  # at most one


class FileMutex(Protocol):
    def try_acquire(self) -> bool: ...

    def acquire(self) -> None: ...

    def release(self) -> None: ...


def open_file_mutex(fd: int) -> FileMutex:
    if sys.platform == "win32":
        return NamedMutex(fd)
    elif IS_LINUX:
        return _DescriptionMutex(fd)
    else:
        return _ByteMutex(fd)


def shared_lock_file(inherited_fd: int | None = None) -> int:
    """Returns the file that holds the mutexes on macOS. A spawned process passes the one that its parent has."""
    if not _lock_file_fds:
        _lock_file_fds.append(memfd_create("paceline-locks") if inherited_fd is None else inherited_fd)
    return _lock_file_fds[0]


class _ByteMutex:
    """Locks one byte of a file that is never closed. macOS cannot open a nameless file again, and a lock on ``fd``
    itself would end whenever this process closes a copy, as each unmapping does."""

    def __init__(self, fd: int) -> None:
        self._fd = shared_lock_file()
        self._offset = os.fstat(fd).st_ino % 2**62

    def try_acquire(self) -> bool:
        try:
            lock_bytes(self._fd, self._offset, wait=False)
        except (BlockingIOError, PermissionError):
            return False
        return True

    def acquire(self) -> None:
        lock_bytes(self._fd, self._offset)

    def release(self) -> None:
        unlock_bytes(self._fd, self._offset)


if IS_LINUX:

    class _DescriptionMutex:
        """An open-file-description lock (Linux 3.15), which takes 1.6 microseconds. Opens the file again, since copies
        of a descriptor would share one lock."""

        def __init__(self, fd: int) -> None:
            self._fd = os.open(f"/proc/self/fd/{fd}", os.O_RDWR | os.O_CLOEXEC)
            self._finalizer = weakref.finalize(self, os.close, self._fd)
            self._finalizer.atexit = False
            _open_mutexes.add(self)

        def try_acquire(self) -> bool:
            try:
                fcntl.fcntl(self._fd, fcntl.F_OFD_SETLK, _LOCK)
            except (BlockingIOError, PermissionError):
                return False
            return True

        def acquire(self) -> None:
            fcntl.fcntl(self._fd, fcntl.F_OFD_SETLKW, _LOCK)

        def release(self) -> None:
            fcntl.fcntl(self._fd, fcntl.F_OFD_SETLK, _UNLOCK)

        def close(self) -> None:
            self._finalizer()
            self._fd = -1

    def _close_all_after_fork() -> None:
        """Otherwise a forked child would keep the lock held if its parent died."""
        for mutex in list(_open_mutexes):
            mutex.close()

    _LOCK = FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0)
    _UNLOCK = FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, 1, 0)
    _open_mutexes = weakref.WeakSet[_DescriptionMutex]()
    register_at_fork(after_in_child=_close_all_after_fork)
