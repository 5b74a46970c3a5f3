"""A counter in shared memory, which threads and processes increment under a lock."""

from __future__ import annotations

import mmap
import os
import struct

from paceline.core.memory.process_lock import InterProcessLock

TIMES = 2000
_COUNT = struct.Struct("q")


def count_up(memory: mmap.mmap, lock: InterProcessLock) -> None:
    """Read, and write one more: updates are lost where two do it at once."""
    for _ in range(TIMES):
        with lock:
            (value,) = _COUNT.unpack_from(memory, 0)
            os.sched_yield()
            _COUNT.pack_into(memory, 0, value + 1)
