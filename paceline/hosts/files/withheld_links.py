"""Finds the other names of withheld files: the targets of their symbolic links, and their hard links.

Each process searches the withheld paths once, when it first needs the result.
"""

from __future__ import annotations

import os
import re
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, cached_property
from itertools import islice

from paceline.protocol.hosts.file_plan import is_within, iter_path_and_parents, matches_any
from paceline.system.paths import getcwd, join_path, realpath

_MAX_SEARCHED_ENTRIES = 200_000  # for each pattern, so that a huge data set does not delay the start


class WithheldLinks:
    """``patterns``: absolute paths or shell patterns, as in ``FilePlan.excluded``."""

    def __init__(self, patterns: tuple[str, ...]) -> None:
        self._link_targets = set[str]()
        self._paths = list[str]()
        for pattern in patterns:
            for path, is_link in islice(_iter_searched_paths(pattern), _MAX_SEARCHED_ENTRIES):
                if matches_any(path, (pattern,)):
                    self._paths.append(path)
                    if is_link and not is_within(getcwd(), target := realpath(path)):
                        self._link_targets.add(target)

    def leads_to(self, real_path: str) -> bool:
        """True if a withheld path is a symbolic or a hard link to this file."""
        if not self._link_targets.isdisjoint(iter_path_and_parents(real_path)):
            return True
        with suppress(OSError):
            if self._paths and (status := os.stat(real_path)).st_nlink > 1 and os.path.isfile(real_path):
                path = self._path_by_inode.get((status.st_dev, status.st_ino))
                return path is not None and os.path.samefile(path, real_path)  # an inode may have been reused
        return False

    @cached_property
    def _path_by_inode(self) -> dict[tuple[int, int], str]:
        found = {}
        for path in self._paths:
            with suppress(OSError):
                status = os.stat(path)
                found[status.st_dev, status.st_ino] = path
        return found


find_withheld_links = cache(WithheldLinks)


def is_python_environment(directory: str) -> bool:
    return any(os.path.exists(f"{directory}/{name}") for name in ("pyvenv.cfg", "conda-meta"))


def _iter_searched_paths(pattern: str) -> Iterator[tuple[str, bool]]:
    """Yields the paths that may match, the nearest first, each with True if it is a symbolic link."""
    prefix = pattern if os.path.lexists(pattern) else re.split(r"[*?[]", pattern)[0]
    if prefix == pattern and not os.path.lexists(pattern):
        return
    top = pattern if prefix == pattern else os.path.dirname(prefix)
    yield top, os.path.islink(top)
    pending = deque([top])
    visited = set[str]()
    while pending:
        directory = pending.popleft()
        if (real_path := realpath(directory)) in visited or is_python_environment(directory):
            continue
        visited.add(real_path)
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in entries:
                if (path := join_path(directory, entry.name)).startswith(prefix):
                    yield path, entry.is_symlink()
                    if _is_searched_directory(entry):
                        pending.append(path)


def _is_searched_directory(entry: os.DirEntry[str]) -> bool:
    """False for a link back to the project, which would make all of its files look withheld."""
    if entry.is_symlink():
        return os.path.isdir(entry) and not is_within(getcwd(), realpath(entry))
    return entry.is_dir()
