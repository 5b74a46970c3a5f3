"""Finds and reads run directories. Damaged files raise no error.

A run that has not ended, or whose machine has crashed, has no summary.json. Its step count and loss are then read from
the last complete line of metrics.jsonl.
"""

from __future__ import annotations

import difflib
import platform
import re
import shlex
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from paceline import config_file
from paceline.errors import PacelineError, UsageError
from paceline.events import Metric, Notice, RunInfo, Summary, Wrapped, read_records
from paceline.run_lock import COORDINATOR, ORDER, agent_directories, is_locked

TAIL_BYTES = 64 * 1024
T = TypeVar("T")

UNFINISHED = ("starting", "running")


@dataclass(frozen=True)
class RunFiles:
    """The contents of one run directory; None for a file that is missing or damaged."""

    directory: Path
    info: RunInfo | None
    summary: Summary | None
    last: Metric | None

    @property
    def name(self) -> str:
        return self.directory.name

    @property
    def status(self) -> str:
        """The status in run.json, but "lost" if the run has not ended and no process trains in its directory."""
        if self.summary is not None:
            return self.summary.status
        if self.info is None:
            return "unreadable"
        return "lost" if _is_lost(self.directory, self.info) else self.info.status

    @property
    def coordinator(self) -> str:
        """The name of the machine that coordinates a ``--hosts`` run, as last recorded in this directory; else ""."""
        with suppress(OSError, ValueError):
            files = [directory / COORDINATOR for directory in agent_directories(self.directory)]
            return max(files, key=lambda path: path.stat().st_mtime_ns).read_text()
        return ""

    @property
    def open_orders(self) -> list[Path]:
        """The folders of this machine's agent processes (``--hosts``) for which the run is still unfinished, newest
        first.

        An agent starts a machine's workers. Its folder holds the arguments needed to restart it and rejoin the run.
        """
        with suppress(OSError):
            found = [directory for directory in agent_directories(self.directory) if (directory / ORDER).exists()]
            return sorted(found, key=lambda directory: -(directory / ORDER).stat().st_mtime_ns)
        return []

    def setting(self, name: str) -> object:
        """Returns a setting from the run's config.toml; None if it is not set or the file cannot be read. ``script`` is
        not set if ``paceline.launch`` started the run."""
        with suppress(PacelineError):
            return config_file.load(self.directory / "config.toml").get(name)
        return None

    @property
    def steps(self) -> int | None:
        return self.summary.steps if self.summary else self.last.step if self.last else None

    @property
    def loss(self) -> float | None:
        newest = self.summary or self.last
        return newest.loss if newest else None


def read_run(directory: Path) -> RunFiles:
    info = _decoded(directory / "run.json", RunInfo)
    # While a resumed run trains, its summary.json is out of date: it was written when the run last stopped.
    is_resumed = info is not None and info.status in UNFINISHED and is_locked(directory)
    return RunFiles(
        directory,
        info,
        summary=None if is_resumed else _decoded(directory / "summary.json", Summary),
        last=next(iter(_tail(directory / "metrics.jsonl", Metric, 1)), None),
    )


def is_running(directory: Path) -> bool:
    """True while the run is active: its coordinator process, or an agent process of ``--hosts``, holds a lock in this
    directory."""
    return any(map(is_locked, (directory, *agent_directories(directory))))


def _is_lost(directory: Path, info: RunInfo) -> bool:
    """True if the run is recorded as unfinished, but none of its processes holds a lock in its directory.

    False for a run that was started on another machine, whose lock may be invisible here. With ``--hosts``, the lock of
    this machine's agent process counts too.
    """
    if agent_directories(directory) and info.engine == "ssh":
        return info.status in UNFINISHED and not is_running(directory)
    front = next((process for process in info.processes if process.role == "front"), None)
    is_from_here = front is not None and front.host == platform.node()
    return is_from_here and info.status in UNFINISHED and not is_locked(directory)


def list_runs(directory: Path) -> list[RunFiles]:
    """Returns the runs in a folder, the oldest first. The folder need not exist."""
    return [read_run(path) for path in _in_order(directory)]


def find_run(directory: Path, wanted: str | None) -> RunFiles:
    """Returns the run whose path, name or part of a name (if unique) is ``wanted``. Raises UsageError.

    None selects the newest run. So does "last", unless a run has "last" in its name.
    """
    if wanted is not None and (Path(wanted) / "run.json").is_file():
        return read_run(Path(wanted))
    paths = _in_order(directory)
    if not paths:
        raise UsageError(f"no runs in {directory.absolute()}", options={"run_dir": "DIR"})
    names = [path.name for path in paths]
    if wanted is None or (wanted == "last" and not any(wanted in name for name in names)):
        return read_run(paths[-1])
    matches = [wanted] if wanted in names else [name for name in names if wanted in name]
    if len(matches) == 1:
        return read_run(directory / matches[0])
    if matches:
        what = f"{len(matches)} runs have {wanted!r} in their name"
        raise UsageError(what, why=f"the newest are {', '.join(matches[-5:])}", meant=(wanted, matches[-1]))
    close = difflib.get_close_matches(wanted, names, n=1, cutoff=0.4)
    what = f"no run in {directory.absolute()} has {wanted!r} in its name"
    if close:
        raise UsageError(what, meant=(wanted, close[0]))
    raise UsageError(what, fix=shlex.join(["paceline", "runs", "list", "--run-dir", str(directory)]))


def count_parameters(directory: Path) -> int:
    """Returns the number of parameters of all models that the run has trained, 0 if unknown."""
    return sum(wrapped.parameters for wrapped in read_records(directory / "events.jsonl", Wrapped))


def last_notices(directory: Path, count: int) -> list[Notice]:
    return _tail(directory / "events.jsonl", Notice, count)


def _in_order(directory: Path) -> list[Path]:
    def natural(name: str) -> list[Any]:  # sort key that compares numbers by value: -2 before -10
        return [int(part) if part.isdigit() else part for part in re.split(r"(\d+)", name, flags=re.ASCII)]

    def begun(path: Path) -> tuple[Any, ...]:  # sort key: the time when the run began
        settings = path / "config.toml"
        written_ns = settings.stat().st_mtime_ns if settings.is_file() else 0
        return natural(path.name[: len("20260131-0900")]), written_ns, natural(path.name)

    return sorted((path.parent for path in directory.glob("*/run.json")), key=begun)


def _decoded(path: Path, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (OSError, UnicodeDecodeError, msgspec.DecodeError):
        return None


def _tail(path: Path, kind: type[T], count: int) -> list[T]:
    """Returns the last ``count`` complete JSON lines among the file's last 64 KB."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, 2)
            start = file.seek(max(0, size - TAIL_BYTES))
            lines = file.read().split(b"\n")
    except OSError:
        return []
    if start > 0:
        del lines[0]  # the first line is cut off
    found: list[T] = []
    for line in reversed(lines):
        if len(found) < count:
            with suppress(UnicodeDecodeError, msgspec.DecodeError):
                found.append(msgspec.json.decode(line, type=kind))
    return found[::-1]
