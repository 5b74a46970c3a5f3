"""Lists on disk the paths that must go when the last process of a run leaves this machine.

If all are killed, the next run or ``paceline clean`` finds the list.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path


class CleanupList:
    def __init__(self, directory: str) -> None:
        self._list_path = Path(directory, "temporary")  # as in leftovers.py
        self._lock_path = Path(directory, "in-use")

    def add(self, path: str) -> None:
        """Raises OSError."""
        with self._list_path.open("ab", buffering=0) as file:
            file.write(os.fsencode(path) + b"\0")

    @contextmanager
    def in_use(self, remove: Callable[[str], None]) -> Iterator[None]:
        """Calls ``remove`` for each path, the newest first, unless another process is still in such a block."""
        with ExitStack() as exit_stack:
            with suppress(OSError):  # without a lock, the paths stay
                lock = exit_stack.enter_context(self._lock_path.open("a+b"))
                fcntl.lockf(lock, fcntl.LOCK_SH)
                exit_stack.callback(self._remove_if_last, lock.fileno(), remove)
            yield

    def _remove_if_last(self, lock_fd: int, remove: Callable[[str], None]) -> None:
        with suppress(OSError):
            fcntl.lockf(lock_fd, fcntl.LOCK_UN)  # else two processes that end together would each see the other
            fcntl.lockf(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            for path in reversed(self._list_path.read_bytes().split(b"\0")[:-1]):
                with suppress(OSError):
                    remove(os.fsdecode(path))
            self._list_path.unlink()
