"""Lists on disk the paths that must go when the last process of a run leaves this machine.

If all are killed, the next run or ``paceline clean`` finds the list.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from paceline.system.file_locks import lock_bytes, unlock_bytes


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
                lock_bytes(lock.fileno(), is_shared=True)
                exit_stack.callback(self._remove_if_last, lock.fileno(), remove)
            yield

    def _remove_if_last(self, lock_fd: int, remove: Callable[[str], None]) -> None:
        with suppress(OSError):
            unlock_bytes(lock_fd)  # else two processes that end together would each see the other
            lock_bytes(lock_fd, wait=False)
            for path in reversed(self._list_path.read_bytes().split(b"\0")[:-1]):
                with suppress(OSError):
                    remove(os.fsdecode(path))
            self._list_path.unlink()
