"""Lists the files that a run would copy to other machines, for ``--dry-run`` and ``paceline invite``."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from paceline.cli.parsing.script_inspection import literals_and_names_by_file
from paceline.cli.terminal.formatting import format_bytes, format_path_relative_to_cwd
from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import take_file_snapshot
from paceline.core.process.user_traceback import is_user_file
from paceline.hosts.files import file_planner
from paceline.protocol.hosts.file_plan import is_hidden_below, is_within, merge_into_directories
from paceline.starters.ssh.file_sync_manifest import list_source_packages
from paceline.system.paths import abspath, getcwd, realpath

_MAX_OFFERED_PATHS = 20  # of the project's visible files


def list_modules(program: Script) -> list[str]:
    """Returns the script, and the modules that it imports from its own directory."""
    return [*map(str, literals_and_names_by_file(program))]


def list_copies(job: Job, program: Script) -> dict[str, list[str]]:
    """Returns the real paths that travel ``before_start``, those that travel ``when_read``, and the directories among
    the latter that travel ``with_hidden_files``. The user's own ``packages`` travel with a copy of this Python."""
    snapshot = take_file_snapshot(program)
    plan = file_planner.plan_files(job, snapshot, list_modules(program) if job.engine == "ssh" else ())
    before_start = {*map(realpath, file_planner.iter_first_copy(plan))}
    implied = {path for path in plan.role_by_path if plan.is_prefetched(path) and not _describe_place(path)}
    when_read = sorted(filter(os.path.exists, plan.listed_paths.keys() - before_start - implied))
    whole = [path for path in when_read if plan.listed_paths[path] and os.path.isdir(path)]
    copies = {"before_start": sorted(before_start), "when_read": when_read, "with_hidden_files": whole}
    return copies | {"packages": _list_packages(job) if job.engine == "ssh" else []}


def _list_packages(job: Job) -> list[str]:
    """Also names each hidden file of a package, and each file to which a link leads out of one."""
    paths = set[str]()
    for package, files in list_source_packages().items():
        top = realpath(package)
        copied = (file for file in files if is_user_file(file) and not file_planner.is_withheld_by_job(job, file))
        real_paths = map(realpath, copied)
        paths.update(top if is_within(each, top) and not is_hidden_below(each, top) else each for each in real_paths)
    return sorted(paths, key=lambda path: (not _describe_place(path), path))


def format_copies(copies: Mapping[str, Sequence[str]], job: Job, program: Script) -> Iterator[str]:
    if not copies:
        return
    yield from file_planner.file_option_warnings(job)
    yield "would copy to each machine that lacks them:"
    yield from ["  this Python with its packages"] * (job.engine == "ssh")
    yield from (f"  {_format_path(path, has_hidden_files=False)}" for path in copies["packages"])
    yield from _format_paths(copies, None)


def format_offered_files(copies: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Shortens the list. A hidden or outside file is always named, by itself or by its directory."""
    outside = {path for path in copies["before_start"] if not is_within(path, getcwd()) and "/." not in path}
    merged = merge_into_directories(outside, [getcwd(), abspath(os.path.expanduser("~"))])
    before_start = sorted({*copies["before_start"]} - outside | merged)
    return _format_paths({**copies, "before_start": before_start}, _MAX_OFFERED_PATHS)


def _format_paths(copies: Mapping[str, Sequence[str]], limit: int | None) -> Iterator[str]:
    whole = set(copies["with_hidden_files"])
    for kind in ("before_start", "when_read"):
        paths = copies[kind]
        yield from ["and only if the script reads them there:"] * bool(paths and kind == "when_read")
        unusual = {path: None for path in paths if path in whole or _describe_place(path)}
        visible = [path for path in paths if path not in unusual]
        yield from (_format_path(path, has_hidden_files=path in whole) for path in (*unusual, *visible[:limit]))
        if limit is not None and len(visible) > limit:
            yield f"  and {len(visible) - limit:,} more in the project, which paceline run --dry-run lists"


def _describe_place(path: str) -> str:
    if not is_within(path, getcwd()):
        return "outside the project"
    return "hidden" if is_hidden_below(path, getcwd()) else ""


def _format_path(path: str, *, has_hidden_files: bool) -> str:
    if path == getcwd():
        return f"  other files of this directory, {'also' if has_hidden_files else 'except'} hidden ones"
    directory = "a directory with its hidden files" if has_hidden_files else "a directory"
    notes = filter(
        None, [format_bytes(os.path.getsize(path)) if os.path.isfile(path) else directory, _describe_place(path)]
    )
    name = format_path_relative_to_cwd(Path(path))
    return f"  {name if name.isprintable() else ascii(name)} ({', '.join(notes)})"
