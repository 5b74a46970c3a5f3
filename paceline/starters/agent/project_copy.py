"""Gives a machine the script and its modules, as they were when the run began. A machine that has the same ones at the
same paths, and no other version of an input, uses its own. Any other runs in a copy, which links to its other data.
"""

from __future__ import annotations

import os
import posixpath
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import msgspec

from paceline.core.process.input_fingerprints import MAX_FULLY_HASHED_BYTES, fingerprint_file
from paceline.core.process.machine_directories import copy_name
from paceline.hosts.files.file_listing import UNLIMITED_DEPTH, decide_copy_time, walk_files
from paceline.network.files.file_protocol import check_names_differ
from paceline.protocol.drives import has_drive, is_absolute, without_drive
from paceline.protocol.hosts.file_plan import CopyTime, FilePlan, PathRole, is_within, path_below
from paceline.starters.copies.cached_copy import CachedCopy, atomic_replace, short_hash
from paceline.system.operating_system import CAN_SYMLINK
from paceline.system.paths import abspath, getcwd, join_path, realpath, with_slashes

_MAX_COMPARED_FILES = 1000
_MAX_COMPARED_BYTES = 200_000_000


class SourceFile(msgspec.Struct, frozen=True):
    content: bytes
    mode: int
    mtime_ns: int


class Project(msgspec.Struct, frozen=True):
    """The script's files on the first machine. All paths are absolute."""

    copy_name: str
    working_directory: str
    sources: dict[str, SourceFile]  # the script first
    data_paths: tuple[str, ...] = ()  # other files and directories that the script may read
    # The paths of --include-files, with the size and time of those that are files.
    included_paths: dict[str, tuple[int, int] | None] = {}
    argument_paths: tuple[str, ...] = ()  # those of the script's arguments that exist
    # Of the inputs that are copied before the script starts. Only in a copy can native code get these versions.
    checksum_by_path: dict[str, str] = {}


def describe_project(source_files: Sequence[str], args: Sequence[str], plan: FilePlan) -> Project:
    sources = {}
    for path in map(abspath, source_files):
        if decide_copy_time(plan, path) is not CopyTime.BEFORE_START:
            continue
        with suppress(FileNotFoundError, PermissionError):  # the script cannot read it on this machine either
            status = os.stat(path)
            sources[path] = SourceFile(Path(path).read_bytes(), status.st_mode, status.st_mtime_ns)
    values = (word.rpartition("=")[2] for word in args)
    return Project(
        copy_name(),
        getcwd(),
        sources,
        tuple(path for path in plan.role_by_path if not any(is_within(each, path) for each in (getcwd(), *sources))),
        {path: _read_version(path) for path, role in plan.role_by_path.items() if role is PathRole.INCLUDED},
        tuple(value for value in values if os.path.exists(value)),
        _checksum_inputs(plan),
    )


def _checksum_inputs(plan: FilePlan) -> dict[str, str]:
    def is_copied(path: str) -> bool:
        is_wanted = plan.has_shared_data or plan.find_role(path) is PathRole.INCLUDED
        return is_wanted and plan.is_prefetched(path) and plan.is_listed(realpath(path))

    checksum_by_path = {}
    size_bytes = 0
    # Single files come first, since a folder of samples could use up the limits.
    tops = sorted(plan.role_by_path, key=os.path.isdir)
    files = (each for top in tops for each in walk_files(top, UNLIMITED_DEPTH, is_copied) if not each.is_directory)
    for file in islice(files, _MAX_COMPARED_FILES):
        is_served = decide_copy_time(plan, file.path) is CopyTime.BEFORE_START
        if is_served and size_bytes < _MAX_COMPARED_BYTES and (fingerprint := fingerprint_file(file.path)):
            checksum_by_path[file.path] = fingerprint[0]
            size_bytes += min(file.size_bytes, MAX_FULLY_HASHED_BYTES)
    return checksum_by_path


@dataclass(frozen=True)
class ProjectPaths:
    """Where the first machine's files are on this one. ``root`` stands for its "/"; ``own`` paths are the same."""

    root: str = ""
    own: Sequence[str] = ()

    def translate(self, path: str) -> str:
        if not (self.root and is_absolute(path)):
            return path
        normalized = posixpath.normpath(path)
        return path if normalized in self.own else path_below(self.root, normalized)

    def translate_argument(self, word: str, project: Project) -> str:
        """If a script argument names a copied path, as in ``--data=PATH``, points it to this machine's copy."""
        name, equals, value = word.rpartition("=")
        path = value.replace("\\", "/") if has_drive(project.working_directory) else value
        return name + equals + (self.translate(path) if value in project.argument_paths else value)


def copy_project_if_needed(project: Project) -> ProjectPaths:
    """Raises OSError."""
    has_same_sources = all(_has_content(path, source.content) for path, source in project.sources.items())
    has_same_includes = all(_read_version(path) in (None, version) for path, version in project.included_paths.items())
    outdated = [path for path, checksum in project.checksum_by_path.items() if _has_other_checksum(path, checksum)]
    has_project = os.path.isdir(project.working_directory) and _is_native(project)
    if has_project and has_same_sources and has_same_includes and not outdated:
        return ProjectPaths()
    return _copy_project(project, [*project.included_paths, *outdated])


def _copy_project(project: Project, included: Sequence[str]) -> ProjectPaths:
    """``included``: the paths for which the first machine's versions are used."""
    check_names_differ(project.sources)
    copy = CachedCopy(project.copy_name)
    group = short_hash(project.working_directory, *list(project.sources)[:1])
    copy.delete_unlisted(group, [_relative(path) for path in project.sources])
    for path, source in project.sources.items():
        target = copy.files.prepare_path(_relative(path))
        if os.path.islink(target) or not _has_content(target, source.content):
            with atomic_replace(target) as temporary_path:
                Path(temporary_path).write_bytes(source.content)
                os.chmod(temporary_path, source.mode & 0o755 | 0o600)
                os.utime(temporary_path, ns=(source.mtime_ns, source.mtime_ns))
    directories = {project.working_directory, *map(os.path.dirname, project.sources)}
    for directory in directories:
        copy.files.prepare_path(_relative(join_path(directory, "any")))
    if not (CAN_SYMLINK and _is_native(project)):
        return ProjectPaths(copy.files.root)
    own_data = [*filter(os.path.exists, project.data_paths)]
    own_paths = list(own_data)
    for directory in directories:
        with suppress(OSError):  # most machines do not have the script's directory
            own_paths += [join_path(directory, name) for name in os.listdir(directory)]
    for path in sorted(own_paths):  # a directory before its files
        _link_to_own_path(copy, path, included)
    return ProjectPaths(copy.files.root, [path for path in own_data if not _overlaps(path, included)])


def _link_to_own_path(copy: CachedCopy, path: str, included: Sequence[str]) -> None:
    if not _overlaps(path, included):
        if not os.path.lexists(copy.path_of(_relative(path))):
            os.symlink(path, copy.files.prepare_path(_relative(path)))
        return
    if os.path.islink(target := copy.files.prepare_path(_relative(path))):
        os.unlink(target)
    if os.path.isdir(path) and not any(is_within(path, each) for each in included):
        for name in os.listdir(path):
            _link_to_own_path(copy, join_path(path, name), included)


def _is_native(project: Project) -> bool:
    """True if the first machine's paths have the form of this machine's."""
    return has_drive(project.working_directory) == has_drive(with_slashes(sys.prefix))


def _relative(path: str) -> str:
    return without_drive(path)[1:]


def _overlaps(path: str, others: Sequence[str]) -> bool:
    return any(is_within(path, each) or is_within(each, path) for each in others)


def _has_content(path: str, content: bytes) -> bool:
    with suppress(OSError):
        return os.path.getsize(path) == len(content) and Path(path).read_bytes() == content
    return False


def _has_other_checksum(path: str, checksum: str) -> bool:
    """True if the local file has another checksum. False if it does not exist."""
    return (fingerprint := fingerprint_file(path)) is not None and fingerprint[0] != checksum


def _read_version(path: str) -> tuple[int, int] | None:
    return (os.path.getsize(path), os.stat(path).st_mtime_ns) if os.path.isfile(path) else None
