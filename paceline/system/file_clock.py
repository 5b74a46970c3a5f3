"""Reads the times of files, and the clock that gives them.

That clock differs from ``time.time_ns()``: it advances in ticks of some milliseconds, and on NFS it is the server's.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from pathlib import Path

_MAX_TICK_S = 2.5  # FAT's times advance by 2 s
_POLL_INTERVAL_S = 0.001
_WINDOWS_TICK_S = 0.016


def read_file_clock_ns(directory: Path = Path()) -> int:
    """Returns a time that is later than that of every file changed so far, and not later than that of any file changed
    from now on. This holds on the file system of ``directory``, which need not exist yet. Waits for its next tick.

    Returns the system's time if no file can be created there.
    """
    if sys.platform == "win32":
        start_ns = time.time_ns()
        time.sleep(2 * _WINDOWS_TICK_S)
        return start_ns + 1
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


def change_time_ns(status: os.stat_result) -> int:
    """Returns when a file was last created or changed here, even if it has kept the time of its original."""
    return max(status.st_ctime_ns, status.st_mtime_ns) if sys.platform == "win32" else status.st_ctime_ns


def stored_time_ns(time_ns: int) -> int:
    """Returns the time that a file has after ``os.utime`` with this one."""
    return time_ns // 100 * 100 if sys.platform == "win32" else time_ns


def has_mtime(path: str, time_ns: int) -> bool:
    """True if the file exists, and has this time of another machine's file."""
    return os.path.isfile(path) and os.stat(path).st_mtime_ns == stored_time_ns(time_ns)
