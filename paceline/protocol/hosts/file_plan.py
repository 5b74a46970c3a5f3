"""Decides which of the first machine's files other machines may get, and when. All paths are absolute, and have
the form of ``system/paths.py``.

``file_listing.decide_copy_time`` decides this for ``--dry-run``, ``paceline invite``, the first copy and the file
server. It needs the file itself, so other machines use the plan's other methods to decide what they ask for.
"""

from __future__ import annotations

import fnmatch
import re
import unicodedata
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import Enum, auto
from functools import cache

import msgspec

from paceline.errors import format_names
from paceline.protocol.drives import has_drive, is_absolute, with_drive, without_drive

# Workers see every usual reader of these formats, so such a file need not travel before it is opened.
WEIGHT_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors")
TOKENIZER_SUFFIXES = (".model", "tokenizer.json")
# C libraries open files of these formats directly, bypassing the hooks on ``open``.
NATIVE_SUFFIXES = (
    *(".h5", ".hdf5", ".parquet", ".arrow", ".feather", ".mdb"),
    *(".jpg", ".jpeg", ".JPEG", ".wav", ".flac", ".mp3", *TOKENIZER_SUFFIXES),
)
CACHE_ROOTS = ("hub", "datasets", "torch")
_UNSERVED_NAMES = frozenset({".git", "__pycache__"})
# Hugging Face's files (huggingface_hub 2.9). They count in any directory, since a script may set HF_HOME itself.
_TOKEN_SUFFIXES = ("/token", "/stored_tokens")
_MAX_UNMERGED_ENTRIES = 20  # of one directory


class CopyTime(Enum):
    NEVER = auto()
    WHEN_READ = auto()
    BEFORE_START = auto()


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
    ``source_paths``: the modules and small files that travel with the script. ``listed_paths``: the real paths that
    the user is shown, each with True if the hidden files below it travel too.
    """

    roots: dict[str, str]
    role_by_path: dict[str, PathRole]
    directories: tuple[str, ...]
    excluded: tuple[str, ...] = ()
    has_shared_data: bool = True  # False with --data own
    source_paths: frozenset[str] = frozenset()
    listed_paths: dict[str, bool] = {}
    ignores_case: bool = False  # True if other spellings of a name lead to the same file
    private_patterns: tuple[str, ...] = ()  # those of ``excluded`` whose files are also withheld under other names
    may_move_token: bool = False  # True if the script mentions HF_TOKEN_PATH, so that any file may hold the token

    def decide_copy_time(self, path: str, real_path: str, *, is_directory: bool = False) -> CopyTime:
        """Returns when other machines get the file. ``real_path`` is ``path`` with all symbolic links resolved."""
        if self.is_withheld(path, real_path, is_directory=is_directory) or not self.is_listed(real_path):
            return CopyTime.NEVER
        if path in self.source_paths or self.is_prefetched(path):
            return CopyTime.BEFORE_START
        return CopyTime.WHEN_READ if self.serves_input(path) else CopyTime.NEVER

    def is_withheld(self, path: str, real_path: str, *, is_directory: bool = False) -> bool:
        """True if the path is never copied: it is excluded, or is one of Hugging Face's token files."""
        has_token_name = any(
            self._fold_case(each).endswith(_TOKEN_SUFFIXES) and self.role_by_path.get(each) is not PathRole.INCLUDED
            for each in (path, real_path)
        )
        return self.is_excluded(path) or self._matches_excluded(real_path) or (has_token_name and not is_directory)

    def is_listed(self, real_path: str) -> bool:
        return any(
            self.listed_paths[each] or not is_hidden_below(real_path, each)
            for each in iter_path_and_parents(real_path)
            if each in self.listed_paths
        )

    def find_role(self, path: str) -> PathRole | None:
        """Returns INCLUDED if --include-files covers ``path``; else its own role, or that of its nearest parent."""
        roles = [self.role_by_path[each] for each in iter_path_and_parents(path) if each in self.role_by_path]
        return PathRole.INCLUDED if PathRole.INCLUDED in roles else next(iter(roles), None)

    def is_excluded(self, path: str) -> bool:
        return not _UNSERVED_NAMES.isdisjoint(self._fold_case(path).split("/")) or self._matches_excluded(path)

    def _matches_excluded(self, path: str) -> bool:
        patterns = tuple(map(self._fold_case, self.excluded)) if self.ignores_case else self.excluded
        return matches_any(self._fold_case(path), patterns)

    def _fold_case(self, text: str) -> str:
        return unicodedata.normalize("NFD", text).casefold() if self.ignores_case else text

    def serves_input(self, path: str) -> bool:
        is_planned = self.find_role(path) is not None or any(self._serves_in(each, path) for each in self.directories)
        return is_planned and not self.is_excluded(path)

    def _serves_in(self, directory: str, path: str) -> bool:
        if not is_within(path, directory):
            return False
        if directory == self.roots["hub"] and not self.has_shared_data:
            # Beside its repositories, such as ``models--NAME``, this cache has the blobs of data sets.
            return path == directory or "--" in path.removeprefix(f"{directory}/").partition("/")[0]
        return not is_hidden_below(path, directory) or bool(self.find_cache(directory))

    def serves_saved_file(self, path: str) -> bool:
        """True if other machines may get ``path`` once a worker has saved it."""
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

    def is_hidden(self, path: str) -> bool:
        """True if the way from the working directory to ``path`` has a hidden name. A cache's files are not hidden."""
        nearest = next((each for each in iter_path_and_parents(path) if is_within(self.roots["work"], each)), "/")
        return is_hidden_below(path, nearest) and not self.find_cache(path)

    def summarize_paths(self, paths: Iterable[str]) -> tuple[str, set[str]]:
        """Returns a list for the user, which never cuts off a hidden or outside path, and the names in it."""
        names = set(map(self._display_name, paths))
        flagged = sorted(name for name in names if name.endswith(")"))
        return format_names([*flagged, *sorted(names)], max_names=len(flagged) + 8), names

    def _display_name(self, path: str) -> str:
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
    names = [name for name, root in roots.items() if root == "/" or (path.startswith(root) and is_within(path, root))]
    names.sort(key=lambda name: -len(roots[name]))
    nearest = [name for name in names if roots[name] == roots[names[0]]]
    root = roots[names[0]].rstrip("/") if names else ""
    rest = (path.removeprefix(root) if root else without_drive(path)).rstrip("/")
    moved = (with_drive(other_roots[name].rstrip("/") + rest) or "/" for name in nearest)
    # On Windows, a script's "/data" is on the current drive.
    driveless = [path[2:]] if has_drive(path) and not has_drive(other_roots["work"]) else []
    return [*dict.fromkeys([*moved, *driveless, path])]


def path_below(root: str, path: str) -> str:
    """Returns where another machine's ``path`` is, if the directory ``root`` stands for that machine's "/"."""
    return path if root in ("", "/") else root + without_drive(path)


def merge_into_directories(paths: Iterable[str], kept_apart: Collection[str]) -> set[str]:
    """Replaces paths by a directory that has many entries with such paths. Never returns a directory that contains one
    of ``kept_apart``."""
    paths = set(paths)
    entries_by_directory = defaultdict[str, set[str]](set)
    for path in paths:
        for each in iter_path_and_parents(path):
            entries_by_directory[each.rpartition("/")[0]].add(each)
    merged = {
        directory
        for directory, entries in entries_by_directory.items()
        if len(entries) > _MAX_UNMERGED_ENTRIES and not any(is_within(each, directory) for each in kept_apart)
    }
    return {min(merged.intersection(iter_path_and_parents(path)), default=path) for path in paths}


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
    return is_absolute(path) and "\0" not in path and {"", ".", ".."}.isdisjoint(path.split("/")[1:])


def matches_any(path: str, patterns: tuple[str, ...]) -> bool:
    """True if the path, or a directory above it, equals or matches one of the shell patterns."""
    return _compile_patterns(patterns).match(f"{path}/") is not None


@cache
def _compile_patterns(patterns: tuple[str, ...]) -> re.Pattern[str]:
    return re.compile("|".join(f"{re.escape(each)}/|{fnmatch.translate(f'{each}/*')}" for each in patterns) or "(?!)")
