"""Locks files. The kernel releases a lock when its holder ends, however it ends.

Without ``wait``, a function raises BlockingIOError if another holder has the lock. It raises other OSErrors on file
systems without locks.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import errno
import os
import struct
import sys
import time
from contextlib import suppress

from paceline.system.operating_system import IS_LINUX

if sys.platform == "win32":
    from paceline.system import windows_files
else:
    import fcntl

FLOCK = struct.Struct("hhqqi4x")  # struct flock of 64-bit Linux: type, whence, start, length, pid
_F_OFD_GETLK = 36  # Python has these names from 3.9 on
_F_OFD_SETLK = 37
_PROBE_DURATION_S = 0.1  # the longest that ``is_claimed`` is expected to hold a lock


def lock_file(fd: int, *, is_shared: bool = False, wait: bool = True) -> None:
    """Takes a lock that belongs to this descriptor and its copies, so it also keeps out other threads."""
    if sys.platform == "win32":
        windows_files.lock_bytes(fd, 0, 1, is_shared=is_shared, wait=wait)
    else:
        fcntl.flock(fd, _operation(is_shared=is_shared, wait=wait))


def unlock_file(fd: int) -> None:
    if sys.platform == "win32":
        windows_files.unlock_bytes(fd, 0, 1)
    else:
        fcntl.flock(fd, fcntl.LOCK_UN)


def lock_bytes(fd: int, offset: int = 0, *, count: int = 1, is_shared: bool = False, wait: bool = True) -> None:
    """Takes a lock that belongs to this process, so a fork does not hold it. It may end when this process closes any
    descriptor of the file."""
    if sys.platform == "win32":
        windows_files.lock_bytes(fd, offset, count, is_shared=is_shared, wait=wait)
    else:
        fcntl.lockf(fd, _operation(is_shared=is_shared, wait=wait), count, offset)


def unlock_bytes(fd: int, offset: int = 0, *, count: int = 1) -> None:
    if sys.platform == "win32":
        windows_files.unlock_bytes(fd, offset, count)
    else:
        fcntl.lockf(fd, fcntl.LOCK_UN, count, offset)


def claim_file(fd: int) -> None:
    """Like ``lock_file`` without waiting, for a lock that others test with ``is_claimed``."""
    if IS_LINUX:
        try:
            fcntl.fcntl(fd, _F_OFD_SETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
        except PermissionError:
            raise BlockingIOError(errno.EAGAIN, "the file is locked") from None
        return
    with suppress(BlockingIOError):
        return lock_file(fd, wait=False)
    time.sleep(_PROBE_DURATION_S)
    return lock_file(fd, wait=False)


def is_claimed(fd: int) -> bool:
    """True if ``claim_file`` has locked another descriptor of the file."""
    if IS_LINUX:
        holder = fcntl.fcntl(fd, _F_OFD_GETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
        return bool(FLOCK.unpack(holder)[0] != fcntl.F_UNLCK)
    try:  # other systems can test a lock only by taking it
        lock_file(fd, is_shared=True, wait=False)
    except BlockingIOError:
        return True
    unlock_file(fd)
    return False


if sys.platform != "win32":

    def _operation(*, is_shared: bool, wait: bool) -> int:
        return (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB)
