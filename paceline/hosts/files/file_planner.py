"""Makes the ``FilePlan`` of a run, from the script's strings, the user's options, and this machine's files."""

from __future__ import annotations

import glob
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from itertools import islice
from pathlib import Path

import msgspec
from msgspec.structs import replace

from paceline.config import Job
from paceline.core.process.file_snapshot import FileSnapshot
from paceline.core.process.machine_directories import find_roots, find_token_files
from paceline.core.process.referenced_files import is_user_path
from paceline.errors import format_warning
from paceline.events import RunInfo
from paceline.hosts.files.file_listing import UNLIMITED_DEPTH, walk_files
from paceline.hosts.files.path_literals import find_path_literals
from paceline.protocol.hosts.file_plan import (
    CACHE_ROOTS,
    NATIVE_SUFFIXES,
    WEIGHT_SUFFIXES,
    FilePlan,
    FileStatus,
    PathRole,
    is_hidden_below,
    is_within,
)
from paceline.run_lock import AGENTS_DIRECTORY

_MAX_PREFETCH_BYTES = 100_000_000  # of one named file or directory
_MAX_PREFETCH_FILES = 10_000
_MAX_EARLIER_RUNS = 200


def plan_files(job: Job, snapshot: FileSnapshot) -> FilePlan:
    """Only ``--hosts`` prefetches the inputs that the script names: with Ray and torchrun, users bring the data."""
    roots = find_roots()
    project = [roots["work"], _local_path(snapshot, os.path.dirname(snapshot.script) or ".")]
    excluded = [*find_token_files(), *map(_absolute_pattern, job.exclude_files)]
    excluded.append(f"{glob.escape(os.path.abspath(job.run_dir))}/*/{AGENTS_DIRECTORY}")  # it has a job key
    excluded += [f"{glob.escape(roots['datasets'])}/*.{suffix}" for suffix in ("lock", "incomplete")]
    has_shared_data = not job.has_data_per_host
    if has_shared_data:
        directories = [*(path for path in project if path != "/"), *(roots[name] for name in CACHE_ROOTS)]
    else:
        directories = [roots["hub"], roots["torch"]]
        excluded.append(f"{glob.escape(roots['hub'])}/datasets--*")
    plan = FilePlan(roots, {}, tuple(directories), tuple(excluded), has_shared_data)
    if plan.has_shared_data or job.engine == "ssh":
        _add_paths_from_script(plan, job, snapshot, project)
    for path in snapshot.hashes | snapshot.data_hashes if plan.has_shared_data else ():
        if not plan.serves_input(local_path := _local_path(snapshot, path)):
            plan.role_by_path[local_path] = PathRole.INPUT
    if job.begin_with is not None:
        plan.role_by_path[os.path.abspath(job.begin_with)] = PathRole.INPUT
    for pattern in job.include_files:
        plan.role_by_path.update(dict.fromkeys(_expand_pattern(pattern), PathRole.INCLUDED))
    return plan


def iter_prefetched_files(plan: FilePlan) -> Iterator[FileStatus]:
    """Yields the files that a machine without any gets before the script starts. May yield a file twice."""
    for path in filter(plan.is_prefetched, plan.role_by_path):
        yield from (each for each in walk_files(path, UNLIMITED_DEPTH, plan.is_prefetched) if not each.is_directory)


def missing_include_warnings(job: Job) -> list[str]:
    """Only warns, since the script may be about to save the file."""
    return [
        format_warning(f"--include-files names {pattern}, which this machine does not have")
        for pattern in job.include_files
        if not any(map(os.path.exists, _expand_pattern(pattern)))
    ]


def withhold_private_files(snapshot: FileSnapshot, plan: FilePlan) -> FileSnapshot:
    """Returns the snapshot for other machines. Leaves out the files that travel only if a script reads them: outputs,
    hidden files, those outside the project, and those that a variable names."""
    variable_paths = {os.path.abspath(os.path.expanduser(value)) for value in os.environ.values()}

    def may_travel(path: str) -> bool:
        if path == snapshot.script or path.endswith(".py") or plan.is_prefetched(path):
            return True
        is_visible = any(is_within(path, each) and not is_hidden_below(path, each) for each in project)
        is_private = path in variable_paths or plan.is_excluded(path) or plan.find_role(path) is PathRole.OUTPUT
        return is_visible and not is_private

    project = (snapshot.directory, os.path.dirname(snapshot.script))
    return replace(
        snapshot,
        hashes={path: digest for path, digest in snapshot.hashes.items() if may_travel(path)},
        data_hashes={path: digest for path, digest in snapshot.data_hashes.items() if may_travel(path)},
        contents={path: content for path, content in snapshot.contents.items() if may_travel(path)},
    )


def _add_paths_from_script(plan: FilePlan, job: Job, snapshot: FileSnapshot, project: Sequence[str]) -> None:
    sources = (text for path, text in snapshot.contents.items() if path.endswith(".py") or path == snapshot.script)
    literals = find_path_literals(sources, snapshot.args)
    arguments = {word.rpartition("=")[2] for word in snapshot.args}
    outputs = {os.path.abspath(word) for word in literals.outputs}
    run_times_ns = _find_earlier_run_times(job, snapshot.script)
    for word in sorted(word for word in literals.words if word.isprintable()):
        path = os.path.abspath(os.path.expanduser(word))
        if word in arguments and os.path.isabs(word):  # after a failover, the file may be in a copy
            path = os.path.normpath(plan.roots["copy"].rstrip("/") + path)
        is_too_wide = any(is_within(directory, path) for directory in (*project, *plan.roots.values()))
        if not word or is_too_wide or not os.path.exists(path) or not (is_user_path(Path(path)) or word in arguments):
            continue
        # Hidden and absolute paths in the source are often credentials, or one machine's own files.
        is_portable = word in arguments or not word.startswith(("/", "~"))
        is_hidden = is_hidden_below(path, os.path.commonpath([path, plan.roots["work"]]))
        if path in outputs:
            plan.role_by_path[path] = PathRole.OUTPUT
        elif job.engine != "ssh" or is_hidden or not is_portable or plan.find_cache(path):
            plan.role_by_path.setdefault(path, PathRole.INPUT)
        else:
            _add_by_files(plan, path, run_times_ns, is_saved_into=word in literals.output_directories)


def _add_by_files(plan: FilePlan, path: str, run_times_ns: Sequence[range], *, is_saved_into: bool) -> None:
    def is_output(file: FileStatus) -> bool:
        if is_saved_into and file.path.endswith(WEIGHT_SUFFIXES):
            return True
        # Native readers also need the data that an earlier run has downloaded or prepared.
        return not file.path.endswith(NATIVE_SUFFIXES) and any(file.mtime_ns in period for period in run_times_ns)

    walk = walk_files(path, UNLIMITED_DEPTH, lambda each: not (plan.is_excluded(each) or is_hidden_below(each, path)))
    files = [*islice((each for each in walk if not each.is_directory), _MAX_PREFETCH_FILES + 1)]
    outputs = {file.path for file in files if is_output(file)}
    input_bytes = sum(file.size_bytes for file in files if file.path not in outputs)
    if len(outputs) == len(files):
        plan.role_by_path[path] = PathRole.OUTPUT
    else:
        is_small = input_bytes <= _MAX_PREFETCH_BYTES and len(files) <= _MAX_PREFETCH_FILES
        plan.role_by_path[path] = PathRole.PREFETCHED if is_small else PathRole.LARGE_INPUT
        plan.role_by_path.update(dict.fromkeys(outputs, PathRole.OUTPUT))


def _find_earlier_run_times(job: Job, script: str) -> list[range]:
    """Returns the periods, in nanoseconds, in which earlier runs of this script may have written files."""
    periods = []
    runs_directory = job.run_dir.parent if job.is_trial else job.run_dir
    for path in sorted(runs_directory.glob("*/run.json"))[-_MAX_EARLIER_RUNS:]:
        with suppress(OSError, ValueError, msgspec.DecodeError):
            info = msgspec.json.decode(path.read_bytes(), type=RunInfo)
            if os.path.basename(script) in info.fingerprint:
                start_s = int(datetime.fromisoformat(info.started).timestamp()) + 1  # ``started`` is rounded down
                periods.append(range(start_s * 10**9, path.stat().st_mtime_ns + 1))
    return periods


def _local_path(snapshot: FileSnapshot, path: str) -> str:
    """Returns where a file of the snapshot is on this machine, which may have taken the run over."""
    return os.path.abspath(os.path.relpath(path, snapshot.directory or "."))


def _expand_pattern(pattern: str) -> list[str]:
    path = os.path.abspath(os.path.expanduser(pattern))
    matches = [] if os.path.exists(path) else glob.glob(os.path.expanduser(pattern), recursive=True)
    return [*map(os.path.abspath, matches)] or [path]


def _absolute_pattern(pattern: str) -> str:
    """As in a shell, the pattern is relative to the working directory; but ``*`` also matches a slash."""
    path = os.path.abspath(os.path.expanduser(pattern))
    if os.path.exists(path):
        return path
    return os.path.normpath(os.path.join(glob.escape(os.getcwd()), os.path.expanduser(pattern)))
