"""Lists the files that a run would copy to other machines, for ``--dry-run`` and ``paceline invite``."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from paceline.cli.terminal.formatting import format_bytes, format_path_relative_to_cwd
from paceline.config import Job
from paceline.core.process.entrypoint import Script
from paceline.core.process.file_snapshot import take_file_snapshot
from paceline.hosts.files import file_planner
from paceline.protocol.hosts.file_plan import is_hidden_below, is_within

_MAX_OFFERED_PATHS = 20


def list_copies(job: Job, program: Script) -> dict[str, list[str]]:
    """Returns the absolute paths that travel ``before_start``, and those that travel ``when_read``."""
    snapshot = take_file_snapshot(program)
    plan = file_planner.plan_files(job, snapshot)
    before_start = {file.path for file in file_planner.iter_prefetched_files(plan)}
    before_start.update(file_planner.withhold_private_files(snapshot, plan).for_remote_hosts(job).contents)
    named = {path for path in plan.role_by_path if not (plan.is_prefetched(path) or plan.is_excluded(path))}
    when_read = [*sorted(named - before_start), *filter(os.path.isdir, dict.fromkeys(plan.directories))]
    return {"before_start": sorted(before_start), "when_read": when_read}


def format_copies(copies: Mapping[str, Sequence[str]], job: Job) -> Iterator[str]:
    if not copies:
        return
    yield from file_planner.missing_include_warnings(job)
    yield "would copy to each machine that lacks them:"
    yield from ["  this Python with its packages"] * (job.engine == "ssh")
    yield from _format_paths(copies, None)


def format_offered_files(copies: Mapping[str, Sequence[str]]) -> Iterator[str]:
    return _format_paths(copies, _MAX_OFFERED_PATHS)


def _format_paths(copies: Mapping[str, Sequence[str]], limit: int | None) -> Iterator[str]:
    for kind, paths in copies.items():
        yield from ["and only if the script reads them there:"] * bool(paths and kind == "when_read")
        yield from map(_format_path, paths[:limit])
        if limit is not None and len(paths) > limit:
            yield f"  and {len(paths) - limit:,} more, which paceline run --dry-run lists"


def _format_path(path: str) -> str:
    if path == os.getcwd():
        return "  other files of this directory, except hidden ones"
    notes = [format_bytes(os.path.getsize(path)) if os.path.isfile(path) else "a directory"]
    if not is_within(path, os.getcwd()):
        notes.append("outside the project")
    elif is_hidden_below(path, os.getcwd()):
        notes.append("hidden")
    name = format_path_relative_to_cwd(Path(path))
    return f"  {name if name.isprintable() else ascii(name)} ({', '.join(notes)})"
