"""Lists this machine's files, and looks up what a ``FilePlan`` needs to know about them."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress

from paceline.protocol.drives import without_drive
from paceline.protocol.hosts.file_plan import CopyTime, FilePlan, FileStatus, is_normalized, is_within
from paceline.system.file_clock import change_time_ns
from paceline.system.paths import is_valid_name, join_path, realpath

UNLIMITED_DEPTH = 100


def walk_files(
    path: str, depth: int, is_listed: Callable[[str], bool] = lambda path: True, start_ns: float = float("inf")
) -> Iterator[FileStatus]:
    """Yields ``path``, and ``depth`` levels below it in the order of the file system. Follows symbolic links, except
    those to a parent. Files that were changed after ``start_ns`` are new, and so are directories without an old one."""
    with suppress(OSError):
        if not is_listed(path):
            return
        status = os.stat(path)
        is_new = change_time_ns(status) >= start_ns
        if stat.S_ISREG(status.st_mode):
            yield FileStatus(path, False, status.st_size, status.st_mtime_ns, is_new)
        elif stat.S_ISDIR(status.st_mode) and not _is_link_to_parent(path):
            children = [join_path(path, name) for name in os.listdir(path)] if depth or is_new else []
            is_new = is_new and all(
                each.is_new for child in children for each in walk_files(child, 0, start_ns=start_ns)
            )
            yield FileStatus(path, True, 0, status.st_mtime_ns, is_new)
            for child in children if depth else ():
                yield from walk_files(child, depth - 1, is_listed, start_ns)


def is_valid_path(path: str) -> bool:
    """True if a path from another machine has one meaning here, which its text shows."""
    return is_normalized(path) and is_valid_name(without_drive(path))


def decide_copy_time(plan: FilePlan, path: str) -> CopyTime:
    return plan.decide_copy_time(path, realpath(path), is_directory=os.path.isdir(path))


def is_withheld(plan: FilePlan, path: str) -> bool:
    return plan.is_withheld(path, realpath(path), is_directory=os.path.isdir(path))


def is_python_environment(directory: str) -> bool:
    return any(os.path.exists(f"{directory}/{name}") for name in ("pyvenv.cfg", "conda-meta"))


def _is_link_to_parent(path: str) -> bool:
    return os.path.islink(path) and is_within(realpath(os.path.dirname(path)), realpath(path))
