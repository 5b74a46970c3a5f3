"""Reads the clock that gives files their times.

That clock differs from ``time.time_ns()``: it advances in ticks of some milliseconds, and on NFS it is the server's.
"""

from __future__ import annotations

import os
import tempfile
import time
from pathlib import Path

_MAX_TICK_S = 2.5  # FAT's times advance by 2 s
_POLL_INTERVAL_S = 0.001


def read_file_clock_ns(directory: Path = Path()) -> int:
    """Returns a time that is later than that of every file changed so far, and not later than that of any file changed
    from now on. This holds on the file system of ``directory``, which need not exist yet. Waits for its next tick.

    Returns the system's time if no file can be created there.
    """
    try:
        existing = next(path for path in (directory, *directory.parents) if path.exists())
        with tempfile.TemporaryFile(prefix=".paceline-", dir=existing, buffering=0) as file:
            created_ns = os.fstat(file.fileno()).st_ctime_ns
            deadline_s = time.monotonic() + _MAX_TICK_S
            while True:
                os.utime(file.fileno())  # without a time, the file system sets its own
                now_ns = os.fstat(file.fileno()).st_ctime_ns
                if now_ns != created_ns or time.monotonic() > deadline_s:
                    return now_ns
                time.sleep(_POLL_INTERVAL_S)
    except OSError:
        return time.time_ns()
