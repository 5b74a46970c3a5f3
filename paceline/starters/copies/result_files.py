"""Copies the files that a script has written on another machine: all files in its working directory and run directory
that were modified within a given period. Hidden files are left out.

The receiver trusts no path or size. It overwrites no file: a file that cannot be created at its own path stays in the
run's subdirectory ``fetched``.
"""

from __future__ import annotations

import filecmp
import itertools
import os
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from paceline.core.variables.variable_files import VARIABLES_DIRECTORY
from paceline.hosts.files.result_collector import MODULE_SUFFIXES
from paceline.hosts.files.withheld_links import is_python_environment
from paceline.network.files.file_channel import FileChannel
from paceline.network.files.file_fetching import fetch_bytes, fetch_files
from paceline.network.files.file_protocol import FileEntry, decode_listing, encode_listing
from paceline.network.files.file_server import FileServer
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.run_lock import AGENTS_DIRECTORY, LOCK_FILE
from paceline.starters.copies.disk_space import check_free_space
from paceline.starters.copies.run_listing import is_replicated_file
from paceline.starters.copies.saved_runs import RUN_ID_FILE
from paceline.system.file_io import replace_file
from paceline.system.paths import join_path, realpath, relpath

FETCHED_DIRECTORY = "fetched"
STAGING_DIRECTORY = ".fetched"  # in the run's directory; it stays after a failure, so that the transfer can continue
_MAX_FILES = 100_000
_MAX_LISTING_BYTES = 100_000_000
_FILES_PER_HEARTBEAT = 1000
# Entries of a run's directory, other than the replicated files, that belong to paceline.
_RESERVED_NAMES = {AGENTS_DIRECTORY, VARIABLES_DIRECTORY, FETCHED_DIRECTORY, LOCK_FILE, RUN_ID_FILE}
_RESERVED_NAMES |= {"checkpoints", "control", "made-folders", "plots/loss.png"}

Roots = dict[str, Path]  # "work": the working directory; "run": the run's directory


class ScriptFiles(msgspec.Struct, frozen=True):
    """``listing``: lists the files, whose names begin with their root. ``skipped``: a partial list of the files that
    were left out because they are unreadable or were modified after the run's end."""

    listing: FileEntry
    skipped: list[bytes] = []


def offer_script_files(server: FileServer, roots: Roots, start_ns: int, stop_ns: float) -> ScriptFiles:
    """Offers the files that were last modified in ``[start_ns, stop_ns)``."""
    entries = []
    skipped = list[bytes]()
    for root, directory in roots.items():
        for index, path in enumerate(_walk(directory)):
            if index % _FILES_PER_HEARTBEAT == 0:
                server.on_hashing()
            name = relpath(path, directory)
            try:
                status = os.stat(path)
            except OSError:  # a broken link
                continue
            if status.st_mtime_ns < start_ns or not stat.S_ISREG(status.st_mode) or not _is_script_file(root, name):
                continue
            if status.st_mtime_ns >= stop_ns or not os.access(path, os.R_OK):
                skipped.append(os.fsencode(name))
                continue
            entries.append(server.offer(f"{root}/{name}", path))
    return ScriptFiles(server.offer_bytes("listing", encode_listing(entries)), skipped[:100])


def _walk(top: Path) -> Iterator[str]:
    """Yields the files under ``top``, skipping hidden directories, Python environments and runs. Follows links."""
    visited = {str(parent) for parent in top.resolve().parents}
    for directory, subdirectories, names in os.walk(top, followlinks=True):
        is_excluded = directory != str(top) and (is_python_environment(directory) or _is_run_directory(directory))
        if is_excluded or (real_path := realpath(directory)) in visited:
            subdirectories.clear()
            continue
        visited.add(real_path)
        subdirectories[:] = sorted(name for name in subdirectories if _is_script_file("work", name))
        yield from (join_path(directory, name) for name in sorted(names))


def _is_run_directory(directory: str | Path) -> bool:
    return all(os.path.exists(join_path(directory, name)) for name in ("run.json", "config.toml"))


def _is_script_file(root: str, path: str) -> bool:
    """True if ``path`` may be copied as an output of the script: it is not hidden, and not one of paceline's files.
    False also for a path that is absolute or contains ``..``."""
    parts = path.split("/")
    if "\0" in path or any(not part or part.startswith(".") or part == "__pycache__" for part in parts):
        return False
    return root == "work" or (_RESERVED_NAMES.isdisjoint((parts[0], path)) and not is_replicated_file(path))


@dataclass
class FetchedFiles:
    placed: list[Path] = field(default_factory=list)  # new files that were stored at their own paths
    held_back: list[Path] = field(default_factory=list)  # files that stay in the directory ``fetched``
    skipped: list[str] = field(default_factory=list)  # files that the other machine has not sent


def fetch_script_files(channel: FileChannel, offered: ScriptFiles, roots: Roots) -> FetchedFiles:
    """Raises InvalidMessageError, OSError."""
    entries = decode_listing(fetch_bytes(channel, offered.listing, _MAX_LISTING_BYTES))
    if len(entries) > _MAX_FILES:
        raise InvalidMessageError(f"there are more than {_MAX_FILES:,} files")
    for entry in entries:
        check_script_file(entry.name, roots)
    check_free_space(roots["run"], max((entry.size_bytes for entry in entries), default=0))
    entries = [entry._replace(mode=entry.mode & 0o666) for entry in entries]  # nothing becomes executable
    fetch_files(channel, entries, roots["run"] / STAGING_DIRECTORY)
    return place_staged_files([entry.name for entry in entries], offered.skipped, roots)


def check_script_file(listed_name: str, roots: Roots) -> None:
    root, _, name = listed_name.partition("/")
    if root not in roots or not _is_script_file(root, name):
        raise InvalidMessageError(f"{listed_name[:200]!r} is not a file of the script")


def place_staged_files(listed_names: Iterable[str], skipped: Iterable[bytes], roots: Roots) -> FetchedFiles:
    files = FetchedFiles(skipped=[name.decode(errors="replace") for name in skipped])
    for listed_name in listed_names:
        root, _, name = listed_name.partition("/")
        _place_file(roots["run"] / STAGING_DIRECTORY / listed_name, roots[root] / name, name, roots["run"], files)
    shutil.rmtree(roots["run"] / STAGING_DIRECTORY, ignore_errors=True)
    return files


def _place_file(staged: Path, target: Path, name: str, run_directory: Path, files: FetchedFiles) -> None:
    if _has_same_content(staged, target):
        return
    if _may_create(target, name):
        with suppress(OSError):
            _move(staged, target)
            files.placed.append(target)
            return
    first = run_directory / FETCHED_DIRECTORY / name
    paths = itertools.chain([first], (Path(f"{first}.{number}") for number in itertools.count(2)))
    held_back = next(path for path in paths if not os.path.lexists(path) or _has_same_content(staged, path))
    _move(staged, held_back)
    files.held_back.append(held_back)


def _has_same_content(new: Path, existing: Path) -> bool:
    filecmp.clear_cache()  # filecmp caches results by path, size and time, not by content
    return os.path.isfile(existing) and filecmp.cmp(new, existing, shallow=False)


def _may_create(target: Path, name: str) -> bool:
    """False if the file exists or is a module, or if its path leads through a link or into a run's directory."""
    root = target.parents[name.count("/")]
    directories = target.parents[: name.count("/")]
    if os.path.lexists(target) or target.suffix in MODULE_SUFFIXES or not root.is_dir():
        return False
    return not any(os.path.islink(path) or _is_run_directory(path) for path in directories)


def _move(source: Path, target: Path) -> None:
    """Moves a file, also to another file system. ``target`` is never left partly written."""
    target.parent.mkdir(parents=True, exist_ok=True)
    temporary = target.with_name(f".{os.urandom(4).hex()}.new")
    try:
        shutil.move(source, temporary)
        replace_file(temporary, target)
    finally:
        temporary.unlink(missing_ok=True)
