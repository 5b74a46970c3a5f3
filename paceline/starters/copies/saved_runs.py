"""Describes the newest run of a script in one node's folder, and chooses among the descriptions of all nodes.

A run's name has only the minute of its start, so runs on two nodes may have the same name. The file ``id`` in a run's
directory tells them apart, and copies of the run have it too.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import msgspec

from paceline import config_file
from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.errors import PacelineError
from paceline.events import Summary
from paceline.protocol.messages import Number

ID = "id"
MINUTE = len("20260131-0900")  # the length of the timestamp with which a run's name begins
_MAX_CHECKPOINTS = 16

RunName = Annotated[str, msgspec.Meta(pattern=r"\A[^./\x00-\x1f\x7f][^/\x00-\x1f\x7f]*\Z", max_length=255)]
CheckpointName = Annotated[str, msgspec.Meta(pattern=r"\Astep-[0-9]{8,18}(-[0-9]{1,9})?\Z")]


class SavedRun(msgspec.Struct, frozen=True):
    """Describes a run that is saved on one node: its identity and its checkpoints."""

    id: RunName
    name: RunName
    begun_ns: Number  # when the run was started or last resumed
    done_steps: Number | None  # the run's total number of steps if it is done, else None
    # names of the checkpoints, oldest first
    checkpoints: Annotated[list[CheckpointName], msgspec.Meta(max_length=_MAX_CHECKPOINTS)]


@dataclass(frozen=True)
class Source:
    """A checkpoint from which a run may continue, on the node of ``rank``. ``checkpoint``: None if the run is done."""

    rank: int
    run: SavedRun
    checkpoint: str | None
    step: int


def newest_run(directory: Path, script: Path, args: tuple[str, ...] | None = None) -> SavedRun | None:
    """Returns the newest run of ``script`` that has a checkpoint or is done. Skips runs that cannot be read, and
    those with other arguments than ``args``, unless that is None."""
    found = []
    for info in directory.glob("*/run.json"):
        with suppress(PacelineError, OSError):
            if is_run_of(info.parent, script, args):
                found.append(_described(info.parent))
    return max((run for run in found if run.checkpoints or run.done_steps is not None), key=_age, default=None)


def is_run_of(directory: Path, script: Path, args: tuple[str, ...] | None = None) -> bool:
    """True if the run has trained ``script``, with ``args`` unless that is None. Raises UsageError, ConfigError."""
    path = directory / "config.toml"
    settings = config_file.load(path) if path.is_file() else {}
    known = settings.get("script")
    is_same = isinstance(known, str) and Path(known).resolve() == script.resolve()
    return is_same and args in (None, settings.get("args", ()))


def sources(runs: Mapping[int, SavedRun]) -> list[Source]:
    """Returns the checkpoints of the newest run, in the order in which to try them. ``runs``: each rank's saved run.

    Higher steps come first; clocks are not compared. For equal steps the lowest rank is first, so rank 0 fetches
    nothing from a shared folder.
    """
    newest = max(runs.values(), key=_age, default=None)
    found: list[Source] = []
    for rank, run in runs.items():
        if newest is None or run.id != newest.id:
            continue
        if run.done_steps is not None:
            found.append(Source(rank, run, None, run.done_steps))
        else:
            found += [Source(rank, run, name, step_of(name)) for name in reversed(run.checkpoints)]
    return sorted(found, key=lambda source: (-source.step, source.checkpoint is not None, source.rank))


def id_of(directory: Path) -> str:
    """Returns the ID of a run. A run that began on a single node has its name as ID."""
    try:
        return (directory / ID).read_text(errors="replace") or directory.name
    except OSError:
        return directory.name


def step_of(checkpoint: str) -> int:
    return int(checkpoint.split("-")[1])


def done_steps(directory: Path) -> int | None:
    """Returns the number of steps of a run that is done, else None."""
    try:
        summary = msgspec.json.decode((directory / "summary.json").read_bytes(), type=Summary)
    except (OSError, UnicodeDecodeError, msgspec.DecodeError):
        return None
    return summary.steps if summary.status == "done" else None


def _described(directory: Path) -> SavedRun:
    names = [path.name for path in Checkpoints(directory).paths()[-_MAX_CHECKPOINTS:]]
    begun_ns = (directory / "config.toml").stat().st_mtime_ns
    return SavedRun(id_of(directory), directory.name, begun_ns, done_steps(directory), names)


def _age(run: SavedRun) -> tuple[str, int, list[int]]:
    """Sort key: the newest run is the largest. Agrees with the order of ``paceline runs list``."""
    return run.name[:MINUTE], run.begun_ns, [int(number) for number in re.findall("[0-9]+", run.name)]
