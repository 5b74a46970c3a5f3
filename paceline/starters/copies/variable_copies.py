"""Copies the snapshots of the scripts' variables to the standby machine, whenever they have changed.

The checkpoint that the standby writes in a takeover (``hosts/remote/standby_checkpoint.py``) has no variables, so the
resume uses these files. Other checkpoints lack only the variables of lost workers. ``run_replication.py`` carries the
messages.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import msgspec

from paceline.core.variables import variable_files
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.protocol.messages import NonNegativeInt
from paceline.starters.copies.disk_space import check_free_space

_FRAGMENT_BYTES = 1 << 20
_MAX_SNAPSHOT_BYTES = 2**38  # as for any tensor that a link receives
_Rank = Annotated[int, msgspec.Meta(ge=0, le=9999)]


class VariableSnapshotChunk(msgspec.Struct, frozen=True, tag=14):
    """A part of worker ``rank``'s snapshot file, whose total size is ``size_bytes``. Parts come in order."""

    rank: _Rank
    size_bytes: Annotated[int, msgspec.Meta(ge=0, le=_MAX_SNAPSHOT_BYTES)]
    offset: NonNegativeInt
    data: Annotated[bytes, msgspec.Meta(max_length=_FRAGMENT_BYTES)]


class RanksWithVariableSnapshots(msgspec.Struct, frozen=True, tag=15):
    """Lists the workers that have a snapshot file. The standby deletes the outdated files of all other workers."""

    ranks: Annotated[list[_Rank], msgspec.Meta(max_length=10_000)]


class VariableSnapshotSender:
    """Finds the snapshot files in the run's ``directory`` that one other machine lacks."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        # Rank -> the version of the file that was sent last.
        self._sent_version_by_rank: dict[int, tuple[int, ...]] | None = None

    def iter_update_messages(self) -> Iterator[VariableSnapshotChunk | RanksWithVariableSnapshots]:
        """Yields the messages that bring the other machine's files up to date."""
        sent_versions = self._sent_version_by_rank or {}
        current_versions = dict[int, tuple[int, ...]]()
        for rank in sorted({*sent_versions, *_ranks_with_snapshots(self._directory)}):
            path = variable_files.snapshot_path(self._directory, rank)
            version = tuple[int, ...]()
            with suppress(OSError):  # the file is briefly missing while the worker replaces it
                status = path.stat()
                version = status.st_ino, status.st_mtime_ns, status.st_size
            if version and version == sent_versions.get(rank):
                current_versions[rank] = version
            elif (decoded := variable_files.read_snapshot(path)) is not None:
                current_versions[rank] = version
                yield from _split_into_fragments(rank, *decoded)
        if self._sent_version_by_rank is None or sent_versions.keys() != current_versions.keys():
            yield RanksWithVariableSnapshots([*current_versions])
        self._sent_version_by_rank = current_versions


def _split_into_fragments(
    rank: int, header: variable_files.SnapshotHeader, snapshot: memoryview
) -> Iterator[VariableSnapshotChunk]:
    # Mark the count of missed batches as unknown: it was counted up to a checkpoint that is older than the one from
    # which a takeover resumes.
    if header.num_batches_since_snapshot != variable_files.MISSED_NOT_COUNTED:
        header = replace(header, num_batches_since_snapshot=variable_files.MISSED_UNKNOWN)
    header_bytes = variable_files.encode_header(header)
    size_bytes = len(header_bytes) + len(snapshot)
    if size_bytes <= _MAX_SNAPSHOT_BYTES:
        yield VariableSnapshotChunk(rank, size_bytes, 0, header_bytes)
        for offset in range(0, len(snapshot), _FRAGMENT_BYTES):
            yield VariableSnapshotChunk(
                rank, size_bytes, len(header_bytes) + offset, bytes(snapshot[offset : offset + _FRAGMENT_BYTES])
            )


def _ranks_with_snapshots(directory: Path) -> list[int]:
    names = (
        f"{variable_files.VARIABLES_DIRECTORY}/{path.stem}"
        for path in directory.glob(f"{variable_files.VARIABLES_DIRECTORY}/*")
    )
    return [int(name.rpartition("-")[2]) for name in names if variable_files.FILE_PATTERN.fullmatch(name)]


class VariableSnapshotReceiver:
    """Writes the files that arrive to the run's ``directory``. A file replaces the older one only once it is
    complete."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._partial_snapshot_buffer = bytearray()
        self._current_rank_and_size: tuple[int, int] | None = None  # rank and size of the file that is arriving

    def handle_message(self, message: VariableSnapshotChunk | RanksWithVariableSnapshots) -> None:
        """Stores a part of a snapshot, or deletes outdated snapshots. Raises InvalidMessageError for a wrong offset or
        content, OSError if the file cannot be written."""
        if isinstance(message, RanksWithVariableSnapshots):
            for rank in {*_ranks_with_snapshots(self._directory)} - {*message.ranks}:
                variable_files.remove_snapshot(variable_files.snapshot_path(self._directory, rank))
            return
        file = message.rank, message.size_bytes
        if not message.offset:
            self._current_rank_and_size = file
            self._partial_snapshot_buffer = bytearray()
        if (file, message.offset) != (self._current_rank_and_size, len(self._partial_snapshot_buffer)):
            raise InvalidMessageError(f"a piece of the variables of worker {message.rank} is out of order")
        self._partial_snapshot_buffer += message.data
        if len(self._partial_snapshot_buffer) >= message.size_bytes:
            data, self._current_rank_and_size, self._partial_snapshot_buffer = (
                self._partial_snapshot_buffer,
                None,
                bytearray(),
            )
            self._write_snapshot(message.rank, memoryview(data))

    def _write_snapshot(self, rank: int, data: memoryview) -> None:
        if (decoded := variable_files.split_snapshot_file(data)) is None:
            raise InvalidMessageError(f"the variables of worker {rank} are damaged")
        check_free_space(self._directory, len(data))
        variable_files.write_snapshot(variable_files.snapshot_path(self._directory, rank), *decoded)
