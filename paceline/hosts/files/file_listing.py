"""Lists this machine's files, and looks up what a ``FilePlan`` needs to know about them."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from paceline.hosts.files.withheld_links import find_withheld_links
from paceline.protocol.drives import without_drive
from paceline.protocol.hosts.file_plan import CopyTime, FilePlan, FileStatus, PathRole, is_normalized, is_within
from paceline.system.file_clock import change_time_ns
from paceline.system.paths import is_valid_name, join_path, realpath

UNLIMITED_DEPTH = 100
_TOKEN = re.compile(rb"hf_\S{20,}")  # Hugging Face's
_MAX_TOKEN_BYTES = 4096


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
    real_path = realpath(path)
    copy_time = plan.decide_copy_time(path, real_path, is_directory=os.path.isdir(path))
    return CopyTime.NEVER if copy_time is CopyTime.NEVER or _is_private(plan, path, real_path) else copy_time


def is_withheld(plan: FilePlan, path: str) -> bool:
    real_path = realpath(path)
    return plan.is_withheld(path, real_path, is_directory=os.path.isdir(path)) or _is_private(plan, path, real_path)


def _is_private(plan: FilePlan, path: str, real_path: str) -> bool:
    """True for a file that holds a token, or that the plan withholds under another name."""
    if plan.role_by_path.get(path) is PathRole.INCLUDED or path.endswith(".py"):
        return False
    if plan.may_move_token and _is_token_file(path):
        return True
    # Two repositories of Hugging Face's cache may share a blob, such as a tokenizer.
    is_in_repository = "/snapshots/" in path and is_within(path, plan.roots["hub"])
    is_wanted = is_in_repository or plan.find_role(path) is PathRole.INCLUDED
    return not is_wanted and find_withheld_links(plan.private_patterns).leads_to(real_path)


def _is_token_file(path: str) -> bool:
    with suppress(OSError):
        if os.path.isfile(path) and os.path.getsize(path) < _MAX_TOKEN_BYTES:
            return _TOKEN.fullmatch(Path(path).read_bytes().strip()) is not None
    return False


def _is_link_to_parent(path: str) -> bool:
    return os.path.islink(path) and is_within(realpath(os.path.dirname(path)), realpath(path))
