"""Stores a run that another node sends: one checkpoint, and the files that a resumed run needs.

Everything is first written to a hidden directory. The run's directory changes only when all files have arrived and the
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
from paceline.core.checkpoint.checkpoints import CheckpointStore
from paceline.errors import ConfigError, HostError
from paceline.events import RunInfo
from paceline.protocol.messages import NonNegativeInt
from paceline.run_lock import is_locked, still_running_error
from paceline.starters.copies.saved_runs import (
    RUN_ID_FILE,
    TIMESTAMP_LENGTH,
    CheckpointName,
    RunName,
    read_final_step_if_done,
    read_run_id,
)

_FILE_NAME_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}"
# The files of a run that are copied with a checkpoint. Files that the script has written are not among them.
RUN_FILE_PATTERN = re.compile(
    r"run\.json|config\.toml|summary\.json|metrics\.jsonl|events\.jsonl|sums|passes|wandb\.id|mlflow\.id"
    rf"|events\.out\.tfevents\.{_FILE_NAME_PATTERN}|logs/{_FILE_NAME_PATTERN}\.log"
)
_MAX_FILES = 100_000
_OTHER_DIRECTORY_HINT = "choose another directory on that node: export PACELINE_RUN_DIR=DIR"

FileChunkReader = Callable[[int], Iterable[bytes | memoryview]]


@dataclass(frozen=True)
class LocalRunPaths:
    """The directory in which this node keeps its runs, and the path of the training script here."""

    runs_directory: Path
    script_path: Path


class RunManifest(msgspec.Struct, frozen=True, tag="contents"):
    """Announces a run. The bytes of its files follow, in the order of ``size_by_file``."""

    run_id: RunName
    name: RunName
    start_time_ns: NonNegativeInt
    checkpoint: CheckpointName | None  # None if the run is done and has deleted its checkpoints
    # Path in the directory -> size in bytes.
    size_by_file: Annotated[dict[str, NonNegativeInt], msgspec.Meta(max_length=_MAX_FILES)]


def store_received_run(
    run: RunManifest, read: FileChunkReader, location: LocalRunPaths, *, headroom: float = 0.0
) -> Path:
    """Stores a copy of a run, or updates an earlier copy, and returns its directory.

    ``read(size_bytes)`` yields the bytes of the next file, in chunks. ``headroom``: the fraction of the free disk space
    that must stay free. Raises ConfigError if the run is damaged, UsageError if a process trains in its directory here,
    HostError if the disk cannot take it, and what ``read`` raises.
    """
    _check_file_names(run)
    try:
        location.runs_directory.mkdir(parents=True, exist_ok=True)
        _check_disk_space(run, location.runs_directory, headroom)
        directory = find_existing_copy(location.runs_directory, run.run_id, run.name) or _create_run_directory(
            location.runs_directory, run
        )
        if is_locked(directory):
            raise still_running_error(directory)
        staging = CheckpointStore(directory).incoming_directory
        try:
            shutil.rmtree(staging, ignore_errors=True)  # removes files that a killed process has left
            for name, size_bytes in run.size_by_file.items():
                _write_and_fsync(staging / name, read(size_bytes))
            _verify_and_move_staged_files(run, staging, directory, location.script_path)
        finally:
            shutil.rmtree(staging, ignore_errors=True)
    except OSError as error:
        what = f"a copy of run {run.name!r} cannot be written to {location.runs_directory}: {error.strerror}"
        raise HostError(what, fix=_OTHER_DIRECTORY_HINT) from None
    return directory


def find_existing_copy(directory: Path, run_id: str, name: str) -> Path | None:
    """Returns the directory of this run in ``directory``, or None. Its name may have a different numeric suffix."""
    similar = sorted(path for path in directory.glob("*/") if path.name[:TIMESTAMP_LENGTH] == name[:TIMESTAMP_LENGTH])
    return next((path for path in (directory / name, *similar) if path.is_dir() and read_run_id(path) == run_id), None)


def _check_file_names(run: RunManifest) -> None:
    checkpoint_pattern = re.compile(rf"checkpoints/{run.checkpoint}/{_FILE_NAME_PATTERN}")
    for name in run.size_by_file:
        if not (RUN_FILE_PATTERN.fullmatch(name) or (run.checkpoint and checkpoint_pattern.fullmatch(name))):
            raise ConfigError(f"the copy of run {run.name!r} has a file {name[:200]!r}, which no run has")
    for name in ("run.json", "config.toml"):
        if name not in run.size_by_file:
            raise ConfigError(f"the copy of run {run.name!r} has no {name}")


def _check_disk_space(run: RunManifest, directory: Path, headroom: float) -> None:
    disk, size_bytes = shutil.disk_usage(directory), sum(run.size_by_file.values())
    if disk.total and size_bytes > disk.free * (1 - headroom):  # a total of 0: the free space is unknown
        raise HostError(
            f"a copy of run {run.name!r} needs {size_bytes / 1e6:,.1f} MB, and {directory} has {disk.free / 1e6:,.1f} "
            f"MB",
            why=f"copies leave {headroom:.0%} of the free space to other files" if headroom else "",
            fix=f"free some space, or {_OTHER_DIRECTORY_HINT}",
        )


def _create_run_directory(runs_directory: Path, run: RunManifest) -> Path:
    names = itertools.chain([run.name], (f"{run.name}-{suffix}" for suffix in itertools.count(2)))
    directory = runs_directory / next(name for name in names if not os.path.lexists(runs_directory / name))
    directory.mkdir(0o700)  # the original may be in a directory that other users cannot read
    _write_and_fsync(directory / RUN_ID_FILE, [run.run_id.encode()])
    return directory


def _write_and_fsync(path: Path, chunks: Iterable[bytes | memoryview]) -> None:
    """Writes a file, and returns when it is on disk."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.writelines(chunks)
        file.flush()
        os.fsync(file.fileno())


def _verify_and_move_staged_files(run: RunManifest, staging: Path, directory: Path, script: Path) -> None:
    """Verifies the received files, then moves them into ``directory``.

    The checkpoint is moved last, since a run's other files may be newer than its checkpoint, but never older.
    """
    checkpoint = staging / "checkpoints" / run.checkpoint if run.checkpoint else None
    if checkpoint is not None:
        CheckpointStore(staging).load(checkpoint)
    elif read_final_step_if_done(staging) is None:
        raise ConfigError(f"the copy of run {run.name!r} has no checkpoint, and the run is not done")
    keep = config_file.load_config(staging / "config.toml").get("keep")
    _adapt_settings_to_this_host(staging, script)
    # restores the start time, which orders runs that began in the same minute
    os.utime(staging / "config.toml", ns=(run.start_time_ns, run.start_time_ns))
    (directory / "logs").mkdir(exist_ok=True)
    if "summary.json" not in run.size_by_file:
        (directory / "summary.json").unlink(missing_ok=True)
    for name in sorted(filter(RUN_FILE_PATTERN.fullmatch, run.size_by_file), key=lambda name: name == "run.json"):
        # run.json is moved last, since a directory with this file counts as a run
        (staging / name).replace(directory / name)
    checkpoints = CheckpointStore(directory, max(keep, 1) if isinstance(keep, int) else 2)
    if checkpoint is None:
        checkpoints.clear()
    else:
        checkpoints.add_received_checkpoint(checkpoint)


def _adapt_settings_to_this_host(directory: Path, script: Path) -> None:
    """Replaces the settings that are valid only on the sending node: script path, network interface, process list."""
    config, path = directory / "config.toml", directory / "run.json"
    lines = [line for line in config.read_bytes().split(b"\n") if not line.startswith((b"script =", b"interface ="))]
    try:
        info = msgspec.json.decode(path.read_bytes(), type=RunInfo)
    except (UnicodeDecodeError, msgspec.DecodeError) as error:
        raise ConfigError(f"run.json of the copy is damaged: {error}") from None
    info.processes, info.status = [], "copy" if info.exit_code is None else info.status
    _write_and_fsync(config, [b"\n".join([b"script = " + msgspec.json.encode(str(script)), *lines])])
    _write_and_fsync(path, [msgspec.json.encode(info)])
