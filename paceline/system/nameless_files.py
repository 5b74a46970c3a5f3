"""Creates files that vanish with their last descriptor, and gives them a path where one is needed."""

from __future__ import annotations

import errno
import mmap
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from paceline.system.file_io import open_private
from paceline.system.operating_system import CAN_REMOVE_OPEN_FILES, IS_LINUX
from paceline.system.system_calls import memfd_create


def open_linkable_file(directory: Path) -> int:
    """Prefers a file that ``link_nameless_file`` can name, which ``tempfile`` forbids by O_EXCL (CPython 3.11)."""
    if IS_LINUX:
        with suppress(OSError):  # NFS has no O_TMPFILE
            return os.open(directory, os.O_TMPFILE | os.O_RDWR, 0o666)
    with tempfile.TemporaryFile(dir=directory) as file:
        return os.dup(file.fileno())


def link_nameless_file(fd: int, path: Path) -> None:
    """Raises OSError if the system or the file system cannot do that."""
    if not IS_LINUX:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    # CPython 3.11 follows the symbolic link only if it gets a ``src_dir_fd``, which an absolute path does not use.
    os.link(f"/proc/self/fd/{fd}", path, src_dir_fd=fd)


@contextmanager
def private_temporary_file(content: bytes) -> Iterator[str]:
    """Yields the path of a file that only this user can read, for the length of the block. On Linux it is in memory."""
    if IS_LINUX:
        with open(memfd_create("paceline-secret"), "wb", buffering=0) as memory:
            os.fchmod(memory.fileno(), 0o600)
            memory.write(content)
            yield f"/proc/self/fd/{memory.fileno()}"
        return
    with tempfile.TemporaryDirectory(prefix="paceline-") as directory:
        with open(path := os.path.join(directory, "secret"), "xb", opener=open_private) as file:
            file.write(content)
        yield path


def map_removable_file(fd: int, size_bytes: int = 0) -> memoryview:
    """Maps a file read-only. Windows cannot delete or replace a mapped file, so there it maps a temporary copy.
    ``size_bytes``: 0 for the whole file. Raises OSError, and ValueError if the file is too short."""
    if CAN_REMOVE_OPEN_FILES:
        return memoryview(mmap.mmap(fd, size_bytes, access=mmap.ACCESS_READ))
    with open(fd, "rb", buffering=0, closefd=False) as file, open(memfd_create("paceline-copy"), "wb") as copy:
        file.seek(0)
        shutil.copyfileobj(file, copy)
        copy.flush()
        return memoryview(mmap.mmap(copy.fileno(), size_bytes, access=mmap.ACCESS_READ))


def directory_path(fd: int) -> str:
    """Returns a path that leads to an open directory. Windows cannot open directories."""
    if sys.platform == "darwin":
        import fcntl

        return os.fsdecode(fcntl.fcntl(fd, fcntl.F_GETPATH, bytes(1024)).rstrip(b"\0"))
    else:
        return f"/proc/self/fd/{fd}"
