"""Keeps a table's records in mapped files, and changes them atomically, even if the process is killed.

The files:
    records.N   the records, in the order in which their ids first occurred. Frequent ids tend to occur early, so
                the pages in memory answer most lookups.
    index.N     a hash index from ids to row indices in ``records.N``
    sketch      the occurrence counters of ids that have no row yet
    redo        a redo log: the row numbers, new records and counter updates of the last change
    commit      one byte, and two slots for a ``CommittedTableState``. The byte selects the valid slot.

A change reserves all disk space, writes ``redo`` and the unused slot, and commits by writing the byte. Then it copies
``redo`` to the other files, and marks that in the byte. A new process repeats an unfinished copy. A new records or
index file takes effect when the valid slot names it. There is no fsync: the files survive the process, but not a crash
of the host.

The records may be much larger than memory. The index, 11 to 21 bytes a row, must fit with room to spare: new ids go to
random pages of it.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

from paceline.errors import ConfigError
from paceline.extensions.embeddings import admission_sketch, lookup_kernels
from paceline.extensions.embeddings.row_files import GrowableMappedFile, RecordFile, rows_per_chunk
from paceline.extensions.embeddings.row_records import (
    ID_FIELD,
    RecordLayout,
    TableMetadata,
    damaged_rows_error,
    encode_metadata,
    view_records_as_int64,
)
from paceline.extensions.embeddings.row_snapshot import RowSnapshot
from paceline.extensions.embeddings.table_spec import Array, TableSpec

# Bits of the commit file's first byte. _ACTIVE_SLOT_BIT selects which of two saved table states is current.
# _REDO_PENDING_BIT is set until the redo log is fully applied. _VALID_BIT is set once a state was saved.
_ACTIVE_SLOT_BIT, _REDO_PENDING_BIT, _VALID_BIT = 1, 2, 4
_STATE_SLOT_BYTES = 1 << 13
_MIN_INDEX_ENTRIES = 1 << 11
_MAX_LOAD_FACTOR = 0.75  # load factor at which the hash index doubles in size
_NEAR_DOUBLING_LOAD_FACTOR = 0.6


class CommittedTableState(msgspec.Struct, frozen=True):
    """The table's metadata, which is committed atomically together with its rows and occurrence counters."""

    metadata: TableMetadata = msgspec.field(name="head")
    # Number of the last applied step, as the caller counts steps.
    last_applied_step: int = msgspec.field(default=0, name="applied")
    # The table's step at which expired records were last removed.
    last_compaction_step: int = msgspec.field(default=0, name="dropped_at")
    restored_at: int = -1  # the table's step after the last restore
    records_file_version: int = msgspec.field(default=0, name="records_file")
    index_file_version: int = msgspec.field(default=0, name="index_file")
    num_index_entries: int = msgspec.field(default=_MIN_INDEX_ENTRIES, name="entries")
    # Contents of the redo log: number of records, number of counter updates, row number of the first new record.
    redo_log_extent: tuple[int, int, int] = msgspec.field(default=(0, 0, 0), name="redo")


class RowTableFiles:
    """A table's records and hash index, in files in ``directory``. If it is None, the files are temporary.

    Methods that write raise HostError if the disk is full, and then have changed no row.
    """

    def __init__(self, spec: TableSpec, directory: Path | None) -> None:
        self._directory = directory
        self._open_snapshots: weakref.WeakSet[RowSnapshot] = weakref.WeakSet()
        self._commit_file = GrowableMappedFile(directory, "commit", 3 * _STATE_SLOT_BYTES)
        self.state = self._read_state(spec)
        self._check_files_not_truncated()
        self._remove_unused_files()
        self._record_file = RecordFile(
            directory, f"records.{self.state.records_file_version}", self.metadata.record_layout.record_bytes
        )
        self._hash_index = self._open_index(self.state.index_file_version, self.state.num_index_entries)
        self._redo_log = GrowableMappedFile(directory, "redo")
        num_counters = admission_sketch.num_counters(spec)
        has_sketch = num_counters or self.state.redo_log_extent[1]
        self.admission_counters = (
            GrowableMappedFile(directory, "sketch", num_counters).data if has_sketch else np.zeros(0, np.uint8)
        )
        if self._commit_file.data[0] & _REDO_PENDING_BIT:
            self._apply_redo_log()

    @property
    def metadata(self) -> TableMetadata:
        return self.state.metadata

    @property
    def projected_index_bytes(self) -> int:
        """The size of the index, or twice that if it is about to double."""
        return self.state.num_index_entries * (
            16 if self.metadata.num_rows > _NEAR_DOUBLING_LOAD_FACTOR * self.state.num_index_entries else 8
        )

    def find_row_indices(self, ids: Array) -> Array:
        """Returns the row number of each id, -1 for ids without a record."""
        return lookup_kernels.find_row_indices(self._hash_index, self._record_file.records, ids)

    def page_in_records(self, ids: Array) -> None:
        """Waits until the records of these ids are in memory. Any thread may call this at any time."""
        lookup_kernels.page_in_records(self._hash_index, self._record_file.records, ids)

    def gather_records(self, row_indices: Array, start: int, out: Array) -> Array:
        """Copies the records with these row numbers to ``out``, from byte ``start`` on. Skips negative row numbers."""
        lookup_kernels.gather_records(self._record_file.records, row_indices, start, out)
        return out

    def iter_chunks(self) -> Iterator[tuple[int, Array]]:
        """Yields all records in chunks: the chunk's first row number, and a view of its records."""
        file, num_rows = self._record_file, self.metadata.num_rows
        for start in range(0, num_rows, chunk_rows := rows_per_chunk(file.record_bytes)):
            yield start, file.view_and_prefetch_records(start, min(start + chunk_rows, num_rows))

    def snapshot(self) -> RowSnapshot:
        metadata = encode_metadata(self.metadata, admission_sketch.encode_sketch(self.admission_counters))
        snapshot = RowSnapshot(metadata, self._record_file, self.metadata.num_rows, self._directory)
        self._open_snapshots.add(snapshot)
        return snapshot

    def drop_from_memory(self) -> None:
        self._record_file.drop_from_memory()

    def staging_buffer(self, num_records: int) -> Array:
        """Returns a buffer in the redo log for the rows of the next ``commit``: uint8 [count, record bytes]."""
        self._redo_log.reserve(num_records * (self._record_file.record_bytes + 8))
        return self._redo_log_views(num_records, 0)[0]

    def commit(self, state: CommittedTableState, row_indices: Array, counters: Array | None = None) -> None:
        """Atomically writes the records prepared with ``staging_buffer`` to the row numbers ``row_indices``, updates
        the occurrence counters, and sets ``state``. Records with a negative row number are appended.
        """
        counters = np.zeros(0, np.int64) if counters is None else counters
        first_new_row, is_new = self.metadata.num_rows, row_indices < 0
        num_rows = first_new_row + int(np.count_nonzero(is_new))
        self._record_file.reserve_records(num_rows)
        self._redo_log.reserve(len(row_indices) * (self._record_file.record_bytes + 8) + counters.nbytes)
        if num_rows > _MAX_LOAD_FACTOR * self.state.num_index_entries:
            self._grow_index(num_rows)
        for snapshot in self._open_snapshots:
            snapshot.copy_rows_before_overwrite(self._record_file, row_indices)
        _, targets, counter_updates = self._redo_log_views(len(row_indices), len(counters))
        targets[:], counter_updates[:] = row_indices, counters
        targets[is_new] = np.arange(first_new_row, num_rows)
        index_fields = {
            "index_file_version": self.state.index_file_version,
            "num_index_entries": self.state.num_index_entries,
        }
        state = replace(
            state,
            metadata=replace(state.metadata, num_rows=num_rows),
            redo_log_extent=(len(row_indices), len(counters), first_new_row),
            **index_fields,
        )
        try:
            self._write_state(state, _REDO_PENDING_BIT)
            self._apply_redo_log()
        except BaseException:  # such as KeyboardInterrupt: the script may still save the table
            self.state = self._read_state(self.metadata.spec)
            if self._commit_file.data[0] & _REDO_PENDING_BIT:
                self._apply_redo_log()
            raise

    def set_metadata(self, metadata: TableMetadata, **changes: Any) -> None:
        """Sets the table's metadata and other fields of its state. Copies all records to a new file if their columns
        change.
        """
        state = replace(self.state, metadata=replace(metadata, num_rows=self.metadata.num_rows), **changes)
        if metadata.record_layout.is_binary_compatible(self.metadata.record_layout):
            self._write_state(state)
        else:
            old_layout = self.metadata.record_layout
            self._rewrite_record_file(
                state,
                (metadata.record_layout.convert_records(records, old_layout) for _, records in self.iter_chunks()),
            )

    def compact_without_expired_rows(self) -> None:
        """Copies the live records to a new file. Open snapshots keep the old file until they are closed."""
        live = (records[self.metadata.unexpired_mask(records)] for _, records in self.iter_chunks())
        self._rewrite_record_file(replace(self.state, last_compaction_step=self.metadata.num_steps), live)

    def _redo_log_views(self, num_records: int, num_counters: int) -> tuple[Array, Array, Array]:
        size = self._record_file.record_bytes
        int64_values = self._redo_log.data[num_records * size : num_records * (size + 8) + 8 * num_counters].view(
            np.int64
        )
        return (
            self._redo_log.data[: num_records * size].reshape(num_records, size),
            int64_values[:num_records],
            int64_values[num_records:],
        )

    def _apply_redo_log(self) -> None:
        num_records, num_counters, first_new_row = self.state.redo_log_extent
        records, row_indices, counter_updates = self._redo_log_views(num_records, num_counters)
        self._record_file.read_ahead(
            first_new_row * self._record_file.record_bytes, self.metadata.num_rows * self._record_file.record_bytes
        )
        lookup_kernels.scatter_records(self._record_file.records, row_indices, records)
        lookup_kernels.insert_ids_into_index(
            self._hash_index, view_records_as_int64(records)[:, ID_FIELD][row_indices >= first_new_row], first_new_row
        )
        admission_sketch.apply_counter_updates(self.admission_counters, counter_updates)
        self._commit_file.data[0] &= _VALID_BIT | _ACTIVE_SLOT_BIT

    def _grow_index(self, num_rows: int) -> None:
        try:
            state, index = self._build_index(self.state, self._record_file, num_rows)
            self._write_state(state)
            self._hash_index = index
        finally:
            self._remove_unused_files()

    def _rewrite_record_file(self, state: CommittedTableState, chunks: Iterator[Array]) -> None:
        try:
            file_version, num_rows = state.records_file_version + 1, 0
            file = RecordFile(self._directory, f"records.{file_version}", state.metadata.record_layout.record_bytes)
            for records in chunks:
                file.reserve_records(num_rows + len(records))
                file.view_and_prefetch_records(num_rows, num_rows + len(records))[:] = records
                num_rows += len(records)
            state, index = (
                replace(state, metadata=replace(state.metadata, num_rows=num_rows), records_file_version=file_version),
                self._hash_index,
            )
            if num_rows != self.metadata.num_rows:
                state, index = self._build_index(state, file, num_rows)
            self._write_state(state)
            self._record_file, self._hash_index = file, index
        finally:
            self._remove_unused_files()

    def _build_index(
        self, state: CommittedTableState, file: RecordFile, capacity: int
    ) -> tuple[CommittedTableState, Array]:
        """Builds an index of the records in ``file``, with room for ``capacity`` ids."""
        num_entries, num_rows = _MIN_INDEX_ENTRIES, state.metadata.num_rows
        while capacity > _MAX_LOAD_FACTOR * num_entries:
            num_entries *= 2
        index = self._open_index(state.index_file_version + 1, num_entries)
        for start in range(0, num_rows, chunk_rows := rows_per_chunk(file.record_bytes)):
            lookup_kernels.insert_ids_into_index(
                index,
                view_records_as_int64(file.view_and_prefetch_records(start, min(start + chunk_rows, num_rows)))[
                    :, ID_FIELD
                ].copy(),
                start,
            )
        return replace(state, index_file_version=state.index_file_version + 1, num_index_entries=num_entries), index

    def _open_index(self, file_version: int, num_entries: int) -> Array:
        file = GrowableMappedFile(self._directory, f"index.{file_version}", 8 * num_entries)
        file.read_ahead(0, 8 * num_entries)
        return file.data[: 8 * num_entries].view(np.uint64)

    def _check_files_not_truncated(self) -> None:
        """Raises ConfigError if one of the table's files is missing or truncated."""
        if self._directory is None or not self.metadata.num_rows:
            return
        sizes = {
            f"records.{self.state.records_file_version}": self.metadata.num_rows
            * self.metadata.record_layout.record_bytes,
            f"index.{self.state.index_file_version}": 8 * self.state.num_index_entries,
        }
        for name, size_bytes in sizes.items():
            if not (path := self._directory / name).exists() or path.stat().st_size < size_bytes:
                raise damaged_rows_error(f"{path} is missing or shorter than {size_bytes:,} bytes")

    def _remove_unused_files(self) -> None:
        if self._directory is not None:
            used = f"records.{self.state.records_file_version}", f"index.{self.state.index_file_version}"
            for path in [*self._directory.glob("records.[0-9]*"), *self._directory.glob("index.[0-9]*")]:
                if path.name not in used:
                    path.unlink()

    def _write_state(self, state: CommittedTableState, flags: int = 0) -> None:
        slot, encoded = ~int(self._commit_file.data[0]) & _ACTIVE_SLOT_BIT, msgspec.msgpack.encode(state)
        self._state_slot_view(slot)[: 4 + len(encoded)] = np.frombuffer(
            len(encoded).to_bytes(4, "little") + encoded, np.uint8
        )
        self._commit_file.data[0] = _VALID_BIT | slot | flags
        self.state = state

    def _read_state(self, spec: TableSpec) -> CommittedTableState:
        byte = int(self._commit_file.data[0])
        if not byte & _VALID_BIT:
            return CommittedTableState(TableMetadata(spec, RecordLayout(spec.embedding_dim, spec.dtype)))
        slot = self._state_slot_view(byte & _ACTIVE_SLOT_BIT).tobytes()
        try:
            state = msgspec.msgpack.decode(slot[4 : 4 + int.from_bytes(slot[:4], "little")], type=CommittedTableState)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise damaged_rows_error(f"the file commit in {self._directory} cannot be decoded: {error}") from None
        check_spec_compatible(spec, state.metadata.spec)
        return replace(state, metadata=replace(state.metadata, spec=replace(spec, seed=state.metadata.spec.seed)))

    def _state_slot_view(self, slot: int) -> Array:
        return self._commit_file.data[(1 + slot) * _STATE_SLOT_BYTES : (2 + slot) * _STATE_SLOT_BYTES]


def check_spec_compatible(spec: TableSpec, saved: TableSpec) -> None:
    """Raises ConfigError if saved rows cannot be rows of this table."""
    if (saved.embedding_dim, saved.dtype) != (spec.embedding_dim, spec.dtype):
        raise ConfigError(
            f"saved rows have {saved.embedding_dim} values of {saved.dtype}; the Embedding has {spec.embedding_dim} of "
            f"{spec.dtype}",
            fix=f"paceline.Embedding({saved.embedding_dim}, dtype=torch.{saved.dtype})",
        )
