"""Gives a machine the script and its modules, as they were when the run began. A machine that has the same ones at the
same paths uses its own; any other runs in a copy, which links to the data that it has."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from paceline.core.process.machine_directories import copy_name
from paceline.hosts.files.file_listing import decide_copy_time
from paceline.protocol.hosts.file_plan import CopyTime, FilePlan, PathRole, is_within
from paceline.starters.copies.cached_copy import CachedCopy, atomic_replace, short_hash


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


def describe_project(source_files: Sequence[str], args: Sequence[str], plan: FilePlan) -> Project:
    sources = {}
    for path in map(os.path.abspath, source_files):
        if decide_copy_time(plan, path) is not CopyTime.BEFORE_START:
            continue
        with suppress(FileNotFoundError, PermissionError):  # the script cannot read it on this machine either
            status = os.stat(path)
            sources[path] = SourceFile(Path(path).read_bytes(), status.st_mode, status.st_mtime_ns)
    values = (word.rpartition("=")[2] for word in args)
    return Project(
        copy_name(),
        os.getcwd(),
        sources,
        tuple(path for path in plan.role_by_path if not any(is_within(each, path) for each in (os.getcwd(), *sources))),
        {path: _read_version(path) for path, role in plan.role_by_path.items() if role is PathRole.INCLUDED},
        tuple(value for value in values if os.path.isabs(value) and os.path.exists(value)),
    )


@dataclass(frozen=True)
class ProjectPaths:
    """Where the first machine's files are on this one. ``root`` stands for its "/"; ``own`` paths are the same."""

    root: str = ""
    own: Sequence[str] = ()

    def translate(self, path: str) -> str:
        is_same = not self.root or not os.path.isabs(path) or os.path.normpath(path) in self.own
        return path if is_same else self.root + os.path.normpath(path)

    def translate_argument(self, word: str, project: Project) -> str:
        """If a script argument names a copied path, as in ``--data=PATH``, points it to this machine's copy."""
        name, equals, value = word.rpartition("=")
        return name + equals + (self.translate(value) if value in project.argument_paths else value)


def copy_project_if_needed(project: Project) -> ProjectPaths:
    """Raises OSError."""
    has_same_sources = all(_has_content(path, source.content) for path, source in project.sources.items())
    has_same_includes = all(_read_version(path) in (None, version) for path, version in project.included_paths.items())
    if os.path.isdir(project.working_directory) and has_same_sources and has_same_includes:
        return ProjectPaths()
    return copy_project(project)


def copy_project(project: Project) -> ProjectPaths:
    copy = CachedCopy(project.copy_name)
    group = short_hash(project.working_directory, *list(project.sources)[:1])
    copy.delete_unlisted(group, [path[1:] for path in project.sources])
    for path, source in project.sources.items():
        target = copy.files.prepare_path(path[1:])
        if os.path.islink(target) or not _has_content(target, source.content):
            with atomic_replace(target) as temporary_path:
                Path(temporary_path).write_bytes(source.content)
                os.chmod(temporary_path, source.mode & 0o755 | 0o600)
                os.utime(temporary_path, ns=(source.mtime_ns, source.mtime_ns))
    own_data = [*filter(os.path.exists, project.data_paths)]
    own_paths = list(own_data)
    for directory in {project.working_directory, *map(os.path.dirname, project.sources)}:
        copy.files.prepare_path(os.path.join(directory, "any")[1:])
        with suppress(OSError):  # most machines do not have the script's directory
            own_paths += [os.path.join(directory, name) for name in os.listdir(directory)]
    for path in sorted(own_paths):  # a directory before its files
        _link_to_own_path(copy, path, [*project.included_paths])
    return ProjectPaths(copy.files.root, [path for path in own_data if not _overlaps(path, [*project.included_paths])])


def _link_to_own_path(copy: CachedCopy, path: str, included: Sequence[str]) -> None:
    """``included``: the paths for which the first machine's versions are used."""
    if not _overlaps(path, included):
        if not os.path.lexists(copy.path_of(path[1:])):
            os.symlink(path, copy.files.prepare_path(path[1:]))
        return
    if os.path.islink(target := copy.files.prepare_path(path[1:])):
        os.unlink(target)
    if os.path.isdir(path) and not any(is_within(path, each) for each in included):
        for name in os.listdir(path):
            _link_to_own_path(copy, os.path.join(path, name), included)


def _overlaps(path: str, others: Sequence[str]) -> bool:
    return any(is_within(path, each) or is_within(each, path) for each in others)


def _has_content(path: str, content: bytes) -> bool:
    with suppress(OSError):
        return os.path.getsize(path) == len(content) and Path(path).read_bytes() == content
    return False


def _read_version(path: str) -> tuple[int, int] | None:
    return (os.path.getsize(path), os.stat(path).st_mtime_ns) if os.path.isfile(path) else None
