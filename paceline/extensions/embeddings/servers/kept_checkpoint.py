"""Keeps a server's rows of the newest checkpoint until it has uploaded them to the store of ``--copy-to``."""

from __future__ import annotations

import importlib
import threading
from collections.abc import Iterator, Sequence

from paceline.errors import PacelineError
from paceline.extensions.embeddings.row_files import rows_per_chunk
from paceline.extensions.embeddings.row_snapshot import RowSnapshot
from paceline.extensions.embeddings.servers.embedding_messages import KeepSnapshots, UploadedBlock, UploadRows

_UPLOAD_MODULE = "paceline.starters.copies.row_uploads"  # imported by name, since it is in a higher layer


class KeptCheckpoint:
    """Any thread may call the methods. After a failed upload it keeps nothing, and the coordinator uploads the rows."""

    def __init__(self) -> None:
        self._kept: tuple[KeepSnapshots, Sequence[RowSnapshot]] | None = None
        self._blocks: Iterator[UploadedBlock] = iter(())
        self._marker_name, self._has_failed, self._upload_lock = "", False, threading.Lock()

    def keep(self, command: KeepSnapshots, snapshots: Sequence[RowSnapshot]) -> None:
        """Replaces the snapshots of an earlier checkpoint, unless their upload has begun."""
        if not self._has_failed:
            self._kept = command, [snapshot.unread_copy() for snapshot in snapshots]

    def upload_next_block(self, command: UploadRows) -> UploadedBlock:
        with self._upload_lock:
            if command.marker_name != self._marker_name:
                self._marker_name, self._blocks = command.marker_name, self._begin_upload(command)
            try:
                return next(self._blocks, UploadedBlock())
            except PacelineError as error:
                self._has_failed, self._kept = True, None
                return UploadedBlock(failure=error.what)

    def _begin_upload(self, command: UploadRows) -> Iterator[UploadedBlock]:
        if (kept := self._kept) is not None and kept[0].file_name in command.file_names:
            self._kept = None
            upload = importlib.import_module(_UPLOAD_MODULE).upload_file_range
            yield from upload(command, kept[0].file_name, kept[0].offset, _iter_bytes(kept[1]))


def _iter_bytes(snapshots: Sequence[RowSnapshot]) -> Iterator[memoryview]:
    for snapshot in snapshots:
        while len(records := snapshot.read_next_records(rows_per_chunk(snapshot.record_bytes))):
            yield records.data.cast("B")
