"""Copies the snapshots of the scripts' variables to the standby machine, whenever they have changed.

The checkpoint that the standby writes in a takeover (``hosts/remote/standby_checkpoint.py``) has no variables, so the
resume uses these files. ``run_replication.py`` carries the messages.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from shutil import disk_usage
from typing import Annotated

import msgspec

from paceline.config import MAX_VARIABLES_MB
from paceline.core.variables import variable_files
from paceline.protocol.hosts.link_session import InvalidMessage
from paceline.protocol.messages import Number

_PIECE_BYTES = 1 << 20
_MAX_BYTES = (MAX_VARIABLES_MB + 100) << 20  # a snapshot also has names and positions
_Rank = Annotated[int, msgspec.Meta(ge=0, le=9999)]


class VariablesPiece(msgspec.Struct, frozen=True, tag=14):
    """A part of the file of worker ``rank``, which has ``size_bytes`` in all. Parts come in order."""

    rank: _Rank
    size_bytes: Annotated[int, msgspec.Meta(ge=0, le=_MAX_BYTES)]
    offset: Number
    data: Annotated[bytes, msgspec.Meta(max_length=_PIECE_BYTES)]


class VariablesRanks(msgspec.Struct, frozen=True, tag=15):
    """Lists the workers that have a file. The standby deletes those of all others, which are outdated."""

    ranks: Annotated[list[_Rank], msgspec.Meta(max_length=10_000)]


class VariablesSender:
    """Finds the files in the run's ``directory`` that one other machine lacks."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._sent: dict[int, tuple[int, ...]] | None = None  # rank -> the version of the file that was sent last

    def changes(self) -> Iterator[VariablesPiece | VariablesRanks]:
        """Yields the messages that bring the other machine's files up to date."""
        before, now = self._sent or {}, dict[int, tuple[int, ...]]()
        for rank in sorted({*before, *_ranks_in(self._directory)}):
            path, version = variable_files.path_of(self._directory, rank), tuple[int, ...]()
            with suppress(OSError):  # the file has another name for a moment, while the worker replaces it
                status = path.stat()
                version = status.st_ino, status.st_mtime_ns, status.st_size
            if version and version == before.get(rank):
                now[rank] = version
            elif (found := variable_files.read(path)) is not None:
                now[rank] = version
                yield from _pieces(rank, *found)
        if self._sent is None or before.keys() != now.keys():
            yield VariablesRanks([*now])
        self._sent = now


def _pieces(rank: int, header: variable_files.SnapshotHeader, snapshot: memoryview) -> Iterator[VariablesPiece]:
    if header.missed != variable_files.NOT_COUNTED:  # counted up to an older checkpoint than that of a takeover
        header = replace(header, missed=variable_files.UNKNOWN)
    start = variable_files.encode(header)
    size_bytes = len(start) + len(snapshot)
    if size_bytes <= _MAX_BYTES:
        yield VariablesPiece(rank, size_bytes, 0, start)
        for offset in range(0, len(snapshot), _PIECE_BYTES):
            yield VariablesPiece(rank, size_bytes, len(start) + offset, bytes(snapshot[offset : offset + _PIECE_BYTES]))


def _ranks_in(directory: Path) -> list[int]:
    names = (f"{variable_files.DIRECTORY}/{path.stem}" for path in directory.glob(f"{variable_files.DIRECTORY}/*"))
    return [int(name.rpartition("-")[2]) for name in names if variable_files.FILE.fullmatch(name)]


class VariablesReceiver:
    """Writes the files that arrive to the run's ``directory``. A file replaces the older one only when it is whole."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._arrived = directory, bytearray()
        self._file: tuple[int, int] | None = None  # rank and size of the file that is arriving

    def take(self, message: VariablesPiece | VariablesRanks) -> None:
        """Raises InvalidMessage for a wrong offset or content, OSError if the file cannot be written."""
        if isinstance(message, VariablesRanks):
            for rank in {*_ranks_in(self._directory)} - {*message.ranks}:
                variable_files.remove(variable_files.path_of(self._directory, rank))
            return
        file = message.rank, message.size_bytes
        if not message.offset:
            self._file, self._arrived = file, bytearray()
        if (file, message.offset) != (self._file, len(self._arrived)):
            raise InvalidMessage(f"a piece of the variables of worker {message.rank} is out of order")
        self._arrived += message.data
        if len(self._arrived) >= message.size_bytes:
            data, self._file, self._arrived = self._arrived, None, bytearray()
            self._write(message.rank, memoryview(data))

    def _write(self, rank: int, data: memoryview) -> None:
        if (found := variable_files.decode(data)) is None:
            raise InvalidMessage(f"the variables of worker {rank} are damaged")
        if 2 * len(data) > (free_bytes := disk_usage(self._directory).free):
            raise OSError(f"it needs {len(data) / 1e6:,.0f} MB, more than half of {free_bytes / 1e6:,.0f} MB")
        variable_files.write(variable_files.path_of(self._directory, rank), *found)
