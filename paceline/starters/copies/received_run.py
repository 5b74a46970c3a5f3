"""Stores a run that another node sends: one checkpoint, and the files that a resumed run needs.

Everything is first written to a hidden folder. The run's directory changes only when all files have arrived and the
checkpoint has passed its checksums.
"""

from __future__ import annotations

import itertools
import os
import re
import shutil
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import msgspec

from paceline import config_file
from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.errors import ConfigError, HostError
from paceline.events import RunInfo
from paceline.protocol.messages import Number
from paceline.run_lock import is_locked, still_running
from paceline.starters.copies.saved_runs import ID, MINUTE, CheckpointName, RunName, done_steps, id_of

_WORD = r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}"
# The files of a run that are copied with a checkpoint. Files that the script has written are not among them.
RUN_FILE = re.compile(
    r"run\.json|config\.toml|summary\.json|metrics\.jsonl|events\.jsonl|sums|passes|wandb\.id|mlflow\.id"
    rf"|events\.out\.tfevents\.{_WORD}|logs/{_WORD}\.log"
)
_MAX_FILES = 100_000
_OTHER_DIRECTORY = "choose another folder on that node: export PACELINE_RUN_DIR=DIR"

ReadFile = Callable[[int], Iterable[bytes | memoryview]]


@dataclass(frozen=True)
class Place:
    """The folder in which this node keeps its runs, and the path of the training script here."""

    directory: Path
    script: Path


class RunContents(msgspec.Struct, frozen=True, tag="contents"):
    """Announces a run. The bytes of its files follow, in the order of ``files``."""

    id: RunName
    name: RunName
    begun_ns: Number
    checkpoint: CheckpointName | None  # None if the run is done and has deleted its checkpoints
    files: Annotated[dict[str, Number], msgspec.Meta(max_length=_MAX_FILES)]  # path in the directory -> size in bytes


def store(run: RunContents, read: ReadFile, place: Place, *, spare: float = 0.0) -> Path:
    """Stores a copy of a run, or updates an earlier copy, and returns its directory.

    ``read(size_bytes)`` yields the bytes of the next file, in pieces. ``spare``: the share of the free disk space
    that must stay free. Raises ConfigError if the run is damaged, UsageError if a process trains in its directory here,
    HostError if the disk cannot take it, and what ``read`` raises.
    """
    _check_names(run)
    try:
        place.directory.mkdir(parents=True, exist_ok=True)
        _check_space(run, place.directory, spare)
        directory = copy_in(place.directory, run.id, run.name) or _new_directory(place.directory, run)
        if is_locked(directory):
            raise still_running(directory)
        arriving = Checkpoints(directory).arriving
        try:
            shutil.rmtree(arriving, ignore_errors=True)  # removes files that a killed process has left
            for name, size_bytes in run.files.items():
                _write(arriving / name, read(size_bytes))
            _commit(run, arriving, directory, place.script)
        finally:
            shutil.rmtree(arriving, ignore_errors=True)
    except OSError as error:
        what = f"a copy of run {run.name!r} cannot be written to {place.directory}: {error.strerror}"
        raise HostError(what, fix=_OTHER_DIRECTORY) from None
    return directory


def copy_in(directory: Path, run_id: str, name: str) -> Path | None:
    """Returns the directory of this run in ``directory``, or None. Its name may have a different numeric suffix."""
    similar = sorted(path for path in directory.glob("*/") if path.name[:MINUTE] == name[:MINUTE])
    return next((path for path in (directory / name, *similar) if path.is_dir() and id_of(path) == run_id), None)


def _check_names(run: RunContents) -> None:
    saved = re.compile(rf"checkpoints/{run.checkpoint}/{_WORD}")
    for name in run.files:
        if not (RUN_FILE.fullmatch(name) or (run.checkpoint and saved.fullmatch(name))):
            raise ConfigError(f"the copy of run {run.name!r} has a file {name[:200]!r}, which no run has")
    for name in ("run.json", "config.toml"):
        if name not in run.files:
            raise ConfigError(f"the copy of run {run.name!r} has no {name}")


def _check_space(run: RunContents, directory: Path, spare: float) -> None:
    disk, size_bytes = shutil.disk_usage(directory), sum(run.files.values())
    if disk.total and size_bytes > disk.free * (1 - spare):  # a total of 0: the free space is unknown
        raise HostError(
            f"a copy of run {run.name!r} needs {size_bytes / 1e6:,.1f} MB, and {directory} has {disk.free / 1e6:,.1f} "
            f"MB",
            why=f"copies leave {spare:.0%} of the free space to other files" if spare else "",
            fix=f"free some space, or {_OTHER_DIRECTORY}",
        )


def _new_directory(folder: Path, run: RunContents) -> Path:
    names = itertools.chain([run.name], (f"{run.name}-{number}" for number in itertools.count(2)))
    directory = folder / next(name for name in names if not os.path.lexists(folder / name))
    directory.mkdir(0o700)  # the original may be in a folder that other users cannot read
    _write(directory / ID, [run.id.encode()])
    return directory


def _write(path: Path, pieces: Iterable[bytes | memoryview]) -> None:
    """Writes a file, and returns when it is on disk."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.writelines(pieces)
        file.flush()
        os.fsync(file.fileno())


def _commit(run: RunContents, arriving: Path, directory: Path, script: Path) -> None:
    """Verifies the received files, then moves them into ``directory``.

    The checkpoint is moved last, since a run's other files may be newer than its checkpoint, but never older.
    """
    checkpoint = arriving / "checkpoints" / run.checkpoint if run.checkpoint else None
    if checkpoint is not None:
        Checkpoints(arriving).load(checkpoint)
    elif done_steps(arriving) is None:
        raise ConfigError(f"the copy of run {run.name!r} has no checkpoint, and the run is not done")
    keep = config_file.load(arriving / "config.toml").get("keep")
    _localise(arriving, script)
    # restores the start time, which orders runs that began in the same minute
    os.utime(arriving / "config.toml", ns=(run.begun_ns, run.begun_ns))
    (directory / "logs").mkdir(exist_ok=True)
    if "summary.json" not in run.files:
        (directory / "summary.json").unlink(missing_ok=True)
    for name in sorted(filter(RUN_FILE.fullmatch, run.files), key=lambda name: name == "run.json"):
        # run.json is moved last, since a folder with this file counts as a run
        (arriving / name).replace(directory / name)
    checkpoints = Checkpoints(directory, max(keep, 1) if isinstance(keep, int) else 2)
    if checkpoint is None:
        checkpoints.clear()
    else:
        checkpoints.add(checkpoint)


def _localise(directory: Path, script: Path) -> None:
    """Replaces the settings that are valid only on the sending node: script path, network interface, process list."""
    config, path = directory / "config.toml", directory / "run.json"
    lines = [line for line in config.read_bytes().split(b"\n") if not line.startswith((b"script =", b"interface ="))]
    try:
        info = msgspec.json.decode(path.read_bytes(), type=RunInfo)
    except (UnicodeDecodeError, msgspec.DecodeError) as error:
        raise ConfigError(f"run.json of the copy is damaged: {error}") from None
    info.processes, info.status = [], "copy" if info.exit_code is None else info.status
    _write(config, [b"\n".join([b"script = " + msgspec.json.encode(str(script)), *lines])])
    _write(path, [msgspec.json.encode(info)])
