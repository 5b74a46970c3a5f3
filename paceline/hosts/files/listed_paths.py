"""Finds the real paths that a ``FilePlan`` exposes, so that the user can be shown them.

Links and hidden files need a search. In a huge directory it ends early, and those that it has missed do not travel.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from paceline.hosts.files.file_listing import is_withheld
from paceline.hosts.files.withheld_links import is_python_environment
from paceline.protocol.hosts.file_plan import FilePlan, PathRole, is_within, merge_into_directories
from paceline.system.paths import join_path, realpath

_MAX_SEARCHED_ENTRIES = 100_000
_MAX_DIRECTORY_ENTRIES = 2000
_MAX_CACHE_DEPTH = 2  # deeper links are the library's own, and stay within one model


def add_listed_paths(plan: FilePlan) -> None:
    named = [*plan.role_by_path, *plan.directories]
    for path in (*named, *plan.source_paths):
        real_path = realpath(path)
        if not is_withheld(plan, path):
            is_whole = plan.find_role(path) is PathRole.INCLUDED or bool(plan.find_cache(path))
            plan.listed_paths[real_path] = plan.listed_paths.get(real_path) or is_whole
    path_by_real_path = dict(_iter_links_and_hidden_paths(plan, named))
    unlisted = [real_path for real_path in path_by_real_path if not plan.is_listed(real_path)]
    for real_path in merge_into_directories(unlisted, [realpath(plan.roots["home"]), plan.roots["work"]]):
        is_merged = real_path not in path_by_real_path
        is_whole = is_merged or bool(plan.find_cache(path_by_real_path[real_path]))
        plan.listed_paths[real_path] = is_whole or os.path.basename(real_path).startswith(".")


def _iter_links_and_hidden_paths(plan: FilePlan, tops: list[str]) -> Iterator[tuple[str, str]]:
    """Yields the real path and the path of each, the nearest first."""
    pending = deque((top, 1) for top in tops)
    visited = set[tuple[str, bool]]()
    num_entries = 0
    while pending and num_entries < _MAX_SEARCHED_ENTRIES:
        directory, depth = pending.popleft()
        real_directory = realpath(directory)
        key = real_directory, plan.find_role(directory) is None
        if key in visited or (depth > 1 and is_python_environment(directory)):
            continue
        visited.add(key)
        for entry in _list_entries(directory):
            num_entries += 1
            path = join_path(directory, entry.name)
            is_special = entry.is_symlink() or entry.name.startswith(".")
            is_directory = os.path.isdir(entry) if is_special else entry.is_dir()
            if not ((is_special or is_directory) and plan.serves_input(path)):
                continue
            real_path = realpath(entry) if entry.is_symlink() else join_path(real_directory, entry.name)
            if is_withheld(plan, path):
                continue
            if is_special and os.path.exists(real_path):
                yield real_path, path
            is_too_deep = depth >= _MAX_CACHE_DEPTH and plan.find_cache(directory)
            if is_directory and not is_too_deep and not is_within(real_directory, real_path):
                pending.append((path, depth + 1))


def _list_entries(directory: str) -> list[os.DirEntry[str]]:
    with suppress(OSError), os.scandir(directory) as entries:
        return [*islice(entries, _MAX_DIRECTORY_ENTRIES)]
    return []
