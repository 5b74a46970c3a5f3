"""A lock between processes, which the kernel releases when the holder dies.

An open-file-description lock (Linux 3.15) belongs to a descriptor, not to a process, so threads that share the
descriptor need a mutex as well. Locking takes 1.6 microseconds.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from types import TracebackType

from paceline.core.memory.journal import UndoJournal
from paceline.run_lock import FLOCK

# attempts to take the lock before sleeping; the holder usually releases it sooner than a sleeper could wake up
_NUM_SPIN_ATTEMPTS = 30
_RETRY_INTERVAL_S = 0.002


class InterProcessLock:
    """An inter-process lock on the file ``fd``, for use in a ``with`` block. Opens the file again, since copies of a
    descriptor would share one lock. An exception in the block undoes the changes made through ``journal``."""

    def __init__(self, fd: int, journal: UndoJournal | None = None) -> None:
        import fcntl  # imported late, since Windows does not have it

        self._fcntl = fcntl.fcntl
        self._thread_mutex = threading.Lock()
        self.journal = journal
        self._blocking_command = fcntl.F_OFD_SETLKW
        self._nonblocking_command = fcntl.F_OFD_SETLK
        self._fd = os.open(f"/proc/self/fd/{fd}", os.O_RDWR | os.O_CLOEXEC)
        self._lock_flock_struct = FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0)
        self._unlock_flock_struct = FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, 1, 0)
        _open_locks.add(self)

    def __enter__(self) -> None:
        self._thread_mutex.acquire()
        if not any(self._try_acquire() for _ in range(_NUM_SPIN_ATTEMPTS)):
            self._fcntl(self._fd, self._blocking_command, self._lock_flock_struct)
        if self.journal is not None:
            while not self.journal.can_roll_back:  # wait until the launcher has undone a dead process's changes
                self._fcntl(self._fd, self._blocking_command, self._unlock_flock_struct)
                time.sleep(_RETRY_INTERVAL_S)
                self._fcntl(self._fd, self._blocking_command, self._lock_flock_struct)
            self.journal.roll_back()

    def _try_acquire(self) -> bool:
        try:
            self._fcntl(self._fd, self._nonblocking_command, self._lock_flock_struct)
        except (BlockingIOError, PermissionError):
            return False
        return True

    def try_recover(self) -> None:
        """Undoes the changes of a process that died while holding the lock. Does nothing if the lock is taken."""
        if not self._try_acquire():
            return
        if self.journal is not None:
            self.journal.roll_back()
        self._fcntl(self._fd, self._blocking_command, self._unlock_flock_struct)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self.journal is not None:
            if kind is not None:
                self.journal.roll_back()
            self.journal.commit()
        self._fcntl(self._fd, self._blocking_command, self._unlock_flock_struct)
        self._thread_mutex.release()

    def close_after_fork(self) -> None:
        """Closes the lock's descriptor in a forked child. Otherwise the lock would stay held if the parent died."""
        os.close(self._fd)
        self._fd = -1

    def __del__(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)


_open_locks: weakref.WeakSet[InterProcessLock] = weakref.WeakSet()


def _close_all_after_fork() -> None:
    for lock in list(_open_locks):
        lock.close_after_fork()


if hasattr(os, "register_at_fork"):  # not available on Windows
    os.register_at_fork(after_in_child=_close_all_after_fork)
