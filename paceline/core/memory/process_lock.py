"""A lock between processes and threads, which the kernel releases when the holder dies."""

from __future__ import annotations

import threading
import time
from types import TracebackType

from paceline.core.memory.journal import UndoJournal
from paceline.system.file_mutex import open_file_mutex

# attempts to take the lock before sleeping; the holder usually releases it sooner than a sleeper could wake up
_NUM_SPIN_ATTEMPTS = 30
_RETRY_INTERVAL_S = 0.002


class InterProcessLock:
    """An inter-process lock on the file ``fd``, for use in a ``with`` block. An exception in the block undoes the
    changes made through ``journal``."""

    def __init__(self, fd: int, journal: UndoJournal | None = None) -> None:
        self._file_mutex = open_file_mutex(fd)
        self._thread_mutex = threading.Lock()
        self.journal = journal

    def __enter__(self) -> None:
        self._thread_mutex.acquire()
        if not any(self._file_mutex.try_acquire() for _ in range(_NUM_SPIN_ATTEMPTS)):
            self._file_mutex.acquire()
        if self.journal is not None:
            while not self.journal.can_roll_back:  # wait until the launcher has undone a dead process's changes
                self._file_mutex.release()
                time.sleep(_RETRY_INTERVAL_S)
                self._file_mutex.acquire()
            self.journal.roll_back()

    def try_recover(self) -> None:
        """Undoes the changes of a process that died while holding the lock. Does nothing if the lock is taken."""
        if not self._file_mutex.try_acquire():
            return
        if self.journal is not None:
            self.journal.roll_back()
        self._file_mutex.release()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self.journal is not None:
            if kind is not None:
                self.journal.roll_back()
            self.journal.commit()
        self._file_mutex.release()
        self._thread_mutex.release()
