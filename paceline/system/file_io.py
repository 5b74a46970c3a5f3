"""Opens, reads, writes, replaces and removes files in the same way on all systems. Functions raise OSError.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import errno
import glob
import math
import os
import shutil
import stat
import sys
import time
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from _typeshed import StrPath

if sys.platform == "win32":
    from paceline.system import windows_files

    read_at = windows_files.read_at
    write_at = windows_files.write_at
    resize_sparse = windows_files.resize_sparse
else:
    import fcntl

    read_at = os.pread
    write_at = os.pwrite
    resize_sparse = os.ftruncate

WRITE_FLAGS = os.O_WRONLY | os.O_RDWR
DIRECTORY_FLAG = getattr(os, "O_DIRECTORY", 0)
_original_stat = os.stat
_IN_USE_TIMEOUT_S = 2.0
_RETRY_INTERVAL_S = 0.01


def open_file(
    path: StrPath, flags: int, mode: int = 0o666, *, follow_symlinks: bool = True, wait_for_pipe: bool = True
) -> int:
    """Like ``os.open``, but always binary. On Windows too, a new file of mode 0600 is private, and O_APPEND holds for
    copies of the descriptor in other processes."""
    if sys.platform == "win32":
        if not follow_symlinks and os.path.islink(path):
            raise OSError(errno.ELOOP, "it is a symbolic link", path)
        return windows_files.open_file(os.fspath(path), flags, is_private=not mode & 0o077)
    else:
        return os.open(path, flags | os.O_NOFOLLOW * (not follow_symlinks) | os.O_NONBLOCK * (not wait_for_pipe), mode)


def open_private(path: str, flags: int) -> int:
    """An ``opener`` for ``open`` that creates files which only this user can read."""
    return open_file(path, flags, 0o600)


class OpenDirectory:
    """A directory whose files can be read even if it is renamed meanwhile. Follows no symbolic link, neither in its
    own place nor in a file's, and does not wait for a named pipe."""

    def __init__(self, path: StrPath) -> None:
        self._path = path
        self._fd = -1  # Windows cannot open a directory
        if sys.platform != "win32" or os.path.islink(path):
            self._fd = open_file(path, os.O_RDONLY, follow_symlinks=False, wait_for_pipe=False)
        if not stat.S_ISDIR((os.stat(path) if self._fd < 0 else os.fstat(self._fd)).st_mode):
            self.close()
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)

    def open_file(self, name: str) -> int:
        if sys.platform == "win32":
            return open_file(os.path.join(self._path, name), os.O_RDONLY, follow_symlinks=False)
        else:
            return os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=self._fd)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)


def replace_file(source: StrPath, target: StrPath) -> None:
    """Like ``os.replace``. Also renames directories."""
    _retry_while_in_use(lambda: os.replace(source, target))


def remove_file(path: StrPath) -> None:
    _retry_while_in_use(lambda: os.unlink(path))


def _retry_while_in_use(change: Callable[[], None]) -> None:
    """Windows refuses a change while any process has the file open, such as a reader or a virus scanner."""
    deadline_s = time.monotonic() + _IN_USE_TIMEOUT_S
    while sys.platform == "win32" and time.monotonic() < deadline_s:
        with suppress(PermissionError):
            return change()
        time.sleep(_RETRY_INTERVAL_S)
    return change()


def fsync_path(path: StrPath) -> None:
    """Calls ``fsync_file`` on a directory or a file."""
    if sys.platform == "win32" and os.path.isdir(path):
        return  # NTFS keeps a journal of its directories
    descriptor = open_file(path, os.O_RDWR if sys.platform == "win32" else os.O_RDONLY)
    try:
        fsync_file(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some file systems cannot sync directories
            raise
    finally:
        os.close(descriptor)


def fsync_file(descriptor: int) -> None:
    """Waits until this file would outlast a power cut, and so would those of its drive that ``os.fsync`` has written.
    On macOS, that call alone leaves the data in the drive's cache."""
    os.fsync(descriptor)
    if sys.platform != "win32" and hasattr(fcntl, "F_FULLFSYNC"):
        with suppress(OSError):  # some file systems lack it, such as SMB
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)


def is_directory_unhooked(path: str) -> bool:
    """Like ``os.path.isdir``, but does not call a patched ``os.stat``."""
    try:
        return stat.S_ISDIR(_original_stat(path).st_mode)
    except OSError:
        return False


def free_disk_bytes(directory: StrPath) -> float:
    """Returns infinity if the file system does not tell."""
    disk = shutil.disk_usage(directory)
    return disk.free if disk.total else math.inf


def create_link(target: str, path: str) -> None:
    """Makes the file ``target`` appear at ``path`` too. On Windows, a symbolic link would need a privilege."""
    (os.link if sys.platform == "win32" else os.symlink)(target, path)


def is_link_to(path: str, target: str) -> bool:
    """True if ``create_link`` has made ``path`` for this target."""
    if sys.platform == "win32":
        return os.path.isfile(path) and os.path.isfile(target) and os.path.samefile(path, target)
    else:
        return os.path.islink(path) and os.readlink(path) == target


def list_paths_in_use() -> list[str]:
    """Returns the programs and working directories of all processes. Only Linux tells."""
    paths = []
    for link in (*glob.glob("/proc/[0-9]*/exe"), *glob.glob("/proc/[0-9]*/cwd")):
        with suppress(OSError):
            paths.append(os.readlink(link))
    return paths
