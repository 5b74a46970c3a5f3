"""Decides which of the first machine's files other machines may get, and when. All paths are absolute."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterator, Mapping
from enum import Enum
from functools import cache

import msgspec

# Workers see every usual reader of these formats, so such a file need not travel before it is opened.
WEIGHT_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors")
# C libraries open files of these formats directly, bypassing the hooks on ``open``.
NATIVE_SUFFIXES = (
    *(".h5", ".hdf5", ".parquet", ".arrow", ".feather", ".mdb"),
    *(".jpg", ".jpeg", ".JPEG", ".wav", ".flac", ".mp3", ".model", "tokenizer.json"),
)
CACHE_ROOTS = ("hub", "datasets", "torch")
_UNSERVED_NAMES = frozenset({".git", "__pycache__"})


class PathRole(Enum):
    """Why a path is in the plan. Each of them is also copied when a script reads it."""

    INCLUDED = "included"  # by --include-files: copied before the script starts, and used in place of a machine's own
    PREFETCHED = "prefetched"  # a small input: copied before the script starts, since C libraries bypass the hooks
    INPUT = "input"
    LARGE_INPUT = "large"  # too large to be prefetched
    OUTPUT = "output"  # the script seems to write it


class FileStatus(msgspec.Struct, frozen=True, array_like=True):
    """A file or directory on another machine. ``is_new``: it was changed after the run had started."""

    path: str
    is_directory: bool
    size_bytes: int
    mtime_ns: int
    is_new: bool = False


class FilePlan(msgspec.Struct, frozen=True):
    """The paths that a machine serves.

    ``roots``: its directories that are elsewhere on other machines, such as "work" and "home". ``directories``: those
    whose files are served though the script does not name them, except hidden ones. ``excluded``: shell patterns.
    """

    roots: dict[str, str]
    role_by_path: dict[str, PathRole]
    directories: tuple[str, ...]
    excluded: tuple[str, ...] = ()
    has_shared_data: bool = True  # False with --data own

    def find_role(self, path: str) -> PathRole | None:
        """Returns INCLUDED if --include-files covers ``path``; else its own role, or that of its nearest parent."""
        roles = [self.role_by_path[each] for each in iter_path_and_parents(path) if each in self.role_by_path]
        return PathRole.INCLUDED if PathRole.INCLUDED in roles else next(iter(roles), None)

    def is_excluded(self, path: str) -> bool:
        return not _UNSERVED_NAMES.isdisjoint(path.split("/")) or bool(
            _compile_patterns(self.excluded).match(f"{path}/")
        )

    def serves_input(self, path: str) -> bool:
        is_planned = self.find_role(path) is not None or any(
            is_within(path, directory) and (not is_hidden_below(path, directory) or self.find_cache(directory))
            for directory in self.directories
        )
        return is_planned and not self.is_excluded(path)

    def serves_saved_file(self, path: str) -> bool:
        """True if other machines may get ``path`` once worker 0 has saved it."""
        return (self.has_shared_data or self.find_role(path) is PathRole.INCLUDED) and not self.is_excluded(path)

    def is_prefetched(self, path: str) -> bool:
        """True if this file is copied before the script starts."""
        if self.is_excluded(path):
            return False
        if (role := self.find_role(path)) is not PathRole.PREFETCHED:
            return role is PathRole.INCLUDED
        named = next(each for each in iter_path_and_parents(path) if each in self.role_by_path)
        return not is_hidden_below(path, named)

    def find_cache(self, path: str) -> str:
        """Returns the name of the cache's root that contains ``path``, or ""."""
        return next((name for name in CACHE_ROOTS if is_within(path, self.roots[name])), "")

    def summarize_path(self, path: str) -> str:
        """Returns the name under which the user is told of a copied file. The files of one directory or cached model
        have the same name, unless they are hidden."""
        if cache := self.find_cache(path):
            parts = path.removeprefix(self.roots[cache] + "/").removeprefix("checkpoints/").split("/")
            return f"{parts[0].split('--', 1)[-1].replace('--', '/').replace('___', '/')} (from the cache)"
        work = self.roots["work"]
        if not is_within(path, work):
            named = next((each for each in iter_path_and_parents(path) if each in self.role_by_path), path)
            return f"{path if is_hidden_below(path, named) else named} (outside the project)"
        parts = path.removeprefix(work).lstrip("/").split("/")
        depth = next((index for index, part in enumerate(parts) if part.startswith(".")), 0) + 1
        return "/".join(parts[:depth]) + "/" * (len(parts) > depth) + " (hidden)" * is_hidden_below(path, work)


def translate_path(path: str, roots: Mapping[str, str], other_roots: Mapping[str, str]) -> list[str]:
    """Returns the paths that ``path`` may have on a machine with ``other_roots``, the most likely first. A path in the
    home directory, for example, may come from ``~`` or be written out."""
    names = [name for name, root in roots.items() if path.startswith(root) and is_within(path, root)]
    names.sort(key=lambda name: -len(roots[name]))
    nearest = [name for name in names if roots[name] == roots[names[0]]]
    rest = path.removeprefix(roots[names[0]].rstrip("/")).rstrip("/") if names else ""
    return [*dict.fromkeys([*(other_roots[name].rstrip("/") + rest or "/" for name in nearest), path])]


def iter_path_and_parents(path: str) -> Iterator[str]:
    while path:
        yield path
        path = path.rpartition("/")[0]


def is_within(path: str, directory: str) -> bool:
    return path == directory or path.startswith(directory.rstrip("/") + "/")


def is_hidden_below(path: str, directory: str) -> bool:
    return "/." in path.removeprefix(directory.rstrip("/"))


def is_normalized(path: str) -> bool:
    """True for an absolute path without empty parts, ``.`` and ``..``."""
    return path.startswith("/") and "\0" not in path and {"", ".", ".."}.isdisjoint(path.split("/")[1:])


@cache
def _compile_patterns(patterns: tuple[str, ...]) -> re.Pattern[str]:
    """Matches the paths below those that equal or match a shell pattern."""
    return re.compile("|".join(f"{re.escape(each)}/|{fnmatch.translate(f'{each}/*')}" for each in patterns) or "(?!)")
