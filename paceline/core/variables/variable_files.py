"""Keeps each worker's newest snapshot of its variables in the run's directory, with its position in the data.

The position tells a restarted worker how many batches it had trained on after the snapshot. Needs no torch.
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

DIRECTORY = "variables"
FILE = re.compile(rf"{DIRECTORY}/worker-\d{{1,4}}")
STEM = "variables-"  # a checkpoint has each file as the only tensor of "variables-RANK.safetensors"
_FORMAT = b"paceline-vars-1\n"
_HEADER = struct.Struct(f"<{len(_FORMAT)}sQQQqq?")
NOT_COUNTED, UNKNOWN = -1, -2


@dataclass(frozen=True)
class SnapshotHeader:
    size_bytes: int  # of the snapshot
    step: int
    epoch_id: int
    batches: int  # the worker's position in that epoch; with leases, in all epochs
    missed: int = NOT_COUNTED  # batches between the snapshot and the checkpoint that the run resumes from, or UNKNOWN
    can_replay: bool = True  # False if the script reads ahead, or several loaders at once


def path_of(directory: Path, rank: int) -> Path:
    return directory / DIRECTORY / f"worker-{rank}"


def encode(header: SnapshotHeader) -> bytes:
    return _HEADER.pack(_FORMAT, *vars(header).values())


def decode(data: bytes | memoryview) -> tuple[SnapshotHeader, memoryview] | None:
    """Returns None for a file that is cut off, or of another format."""
    if len(data) < _HEADER.size or data[: len(_FORMAT)] != _FORMAT:
        return None
    header, snapshot = SnapshotHeader(*_HEADER.unpack_from(data)[1:]), memoryview(data)[_HEADER.size :]
    return (header, snapshot) if len(snapshot) == header.size_bytes else None


def write(path: Path, header: SnapshotHeader, snapshot: bytes | memoryview) -> None:
    """Replaces the file, which ``read`` then finds whole whenever the writer is killed. Raises OSError."""
    new = f"{path}.new"
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW
    try:
        descriptor = os.open(new, flags, 0o600)
    except FileNotFoundError:
        path.parent.mkdir(exist_ok=True)
        descriptor = os.open(new, flags, 0o600)
    with open(descriptor, "wb") as file:
        file.writelines((encode(header), snapshot))
    with suppress(FileNotFoundError):
        os.unlink(path)  # ext4 writes a file to the disk at once if it is renamed over another
    os.rename(new, path)


def read(path: Path) -> tuple[SnapshotHeader, memoryview] | None:
    for name in (path, Path(f"{path}.new"), path):
        with suppress(OSError):
            if found := decode(name.read_bytes()):
                return found
    return None


def remove(path: Path) -> None:
    for name in (f"{path}.new", path):
        with suppress(OSError):
            os.unlink(name)


def missed_batches(header: SnapshotHeader, rank: int, trained: Mapping[str, Any]) -> int | None:
    """Returns how many batches of the snapshot's epoch the worker has trained on since; None if that is not known, or
    they cannot be replayed. ``trained``: the result of ``data_position.trained_batches``."""
    loader = (header.epoch_id >> 48) - 1
    pairs = list(zip(trained["places"][::2], trained["places"][1::2], strict=True))
    if header.missed != NOT_COUNTED:
        missed = header.missed
    elif (committed := trained["leases"].get(str(loader))) is not None:
        missed = committed[rank] - header.batches
    else:
        own = pairs if trained["in_steps"] else pairs[rank : rank + 1]
        missed = max((count for key, count in own if key == header.epoch_id), default=0) - header.batches
        key = pairs[rank][0]
        is_dealt_again = key != header.epoch_id and (key ^ header.epoch_id) & ~(0xFFFF << 32) == 0
        if (is_dealt_again and key > header.epoch_id) or (not header.can_replay and key >> 48 not in (0, loader + 1)):
            return None
    return missed if missed == 0 or (missed > 0 and header.can_replay) else None


def rewind(directory: Path, state: Mapping[str, Any], saved: Mapping[int, bytes | memoryview]) -> None:
    """Makes the files those of the checkpoint with this ``state``, from which the run resumes.

    ``saved``: the checkpoint's files, by rank. It has none of a worker that was lost, whose own file then stays unless
    it is newer. Raises OSError.
    """
    names = (re.fullmatch(r"worker-(\d+)(\.new)?", path.name) for path in directory.glob(f"{DIRECTORY}/*"))
    for rank in {*saved, *(int(name[1]) for name in names if name)}:
        path = path_of(directory, rank)
        found = decode(saved[rank]) if rank in saved else read(path)
        trained = state.get("trained_batches")
        is_member = trained is not None and 2 * rank < len(trained["places"])
        if found is None or not is_member or (rank not in saved and found[0].step > state["step"]):
            remove(path)
            continue
        assert trained is not None
        missed = missed_batches(found[0], rank, trained)
        write(path, replace(found[0], missed=UNKNOWN if missed is None else missed), found[1])
