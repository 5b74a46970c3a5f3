"""Keeps a table's records in mapped files, and changes them atomically, even if the process is killed.

The files:
    records.N   the records, in the order in which their ids first occurred. Frequent ids tend to occur early, so
                the pages in memory answer most lookups.
    index.N     a hash index from ids to row numbers (*places*) in ``records.N``
    sketch      the occurrence counters of ids that have no row yet
    redo        a redo log: the row numbers, new records and counter updates of the last change
    commit      one byte, and two slots for a ``TableState``. The byte selects the valid slot.

A change reserves all disk space, writes ``redo`` and the unused slot, and commits by writing the byte. Then it copies
``redo`` to the other files, and marks that in the byte. A new process repeats an unfinished copy. A new records or
index file takes effect when the valid slot names it. There is no fsync: the files survive the process, but not a crash
of the machine.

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
from paceline.extensions.embeddings import admission, lookup_kernels
from paceline.extensions.embeddings.row_files import GrowingFile, RecordFile, piece_rows
from paceline.extensions.embeddings.row_records import ID, RecordLayout, TableHead, damaged, encode_head, words
from paceline.extensions.embeddings.row_snapshot import RowSnapshot
from paceline.extensions.embeddings.table_spec import Array, TableSpec

# Bits of the commit file's first byte. _SLOT selects which of two saved table states is current. _IS_COPYING is set
# until the redo log is fully applied. _IS_VALID is set once a state was saved.
_SLOT, _IS_COPYING, _IS_VALID = 1, 2, 4
_SLOT_BYTES = 1 << 13
_LEAST_ENTRIES = 1 << 11
_FULL = 0.75  # load factor at which the hash index doubles in size
_NEARLY_FULL = 0.6


class TableState(msgspec.Struct, frozen=True):
    """The table's metadata, which is committed atomically together with its rows and occurrence counters."""

    head: TableHead
    applied: int = 0  # number of the last applied step, as the caller counts steps
    dropped_at: int = 0  # the table's step at which expired records were last removed
    restored_at: int = -1  # the table's step after the last restore
    records_file: int = 0
    index_file: int = 0
    entries: int = _LEAST_ENTRIES
    # Contents of the redo log: number of records, number of counter updates, row number of the first new record.
    redo: tuple[int, int, int] = (0, 0, 0)


class RowTable:
    """A table's records and hash index, in files in ``directory``. If it is None, the files are temporary.

    Methods that write raise HostError if the disk is full, and then have changed no row.
    """

    def __init__(self, spec: TableSpec, directory: Path | None) -> None:
        self._directory = directory
        self._snapshots: weakref.WeakSet[RowSnapshot] = weakref.WeakSet()
        self._commit = GrowingFile(directory, "commit", 3 * _SLOT_BYTES)
        self.state = self._load(spec)
        self._check_files()
        self._remove_unused()
        self._file = RecordFile(directory, f"records.{self.state.records_file}", self.head.layout.size_bytes)
        self._index = self._open_index(self.state.index_file, self.state.entries)
        self._redo = GrowingFile(directory, "redo")
        counters = admission.size_of(spec)
        has_sketch = counters or self.state.redo[1]
        self.sketch = GrowingFile(directory, "sketch", counters).data if has_sketch else np.zeros(0, np.uint8)
        if self._commit.data[0] & _IS_COPYING:
            self._copy_redo()

    @property
    def head(self) -> TableHead:
        return self.state.head

    @property
    def coming_index_bytes(self) -> int:
        """The size of the index, or twice that if it is about to double."""
        return self.state.entries * (16 if self.head.rows > _NEARLY_FULL * self.state.entries else 8)

    def locate(self, ids: Array) -> Array:
        """Returns the row number of each id, -1 for ids without a record."""
        return lookup_kernels.locate(self._index, self._file.records, ids)

    def fetch(self, ids: Array) -> None:
        """Waits until the records of these ids are in memory. Any thread may call this at any time."""
        lookup_kernels.fetch(self._index, self._file.records, ids)

    def gather(self, places: Array, start: int, out: Array) -> Array:
        """Copies the records with these row numbers to ``out``, from byte ``start`` on. Skips negative row numbers."""
        lookup_kernels.gather(self._file.records, places, start, out)
        return out

    def pieces(self) -> Iterator[tuple[int, Array]]:
        """Yields all records in chunks: the chunk's first row number, and a view of its records."""
        file, rows = self._file, self.head.rows
        for start in range(0, rows, count := piece_rows(file.record_bytes)):
            yield start, file.between(start, min(start + count, rows))

    def snapshot(self) -> RowSnapshot:
        head = encode_head(self.head, admission.encode(self.sketch))
        snapshot = RowSnapshot(head, self._file, self.head.rows, self._directory)
        self._snapshots.add(snapshot)
        return snapshot

    def drop_from_memory(self) -> None:
        self._file.drop_from_memory()

    def stage(self, count: int) -> Array:
        """Returns a buffer in the redo log for the rows of the next ``commit``: uint8 [count, record bytes]."""
        self._redo.reserve(count * (self._file.record_bytes + 8))
        return self._redo_parts(count, 0)[0]

    def commit(self, state: TableState, places: Array, counters: Array | None = None) -> None:
        """Atomically writes the records prepared with ``stage`` to the row numbers ``places``, updates the occurrence
        counters, and sets ``state``. Records with a negative row number are appended.
        """
        counters = np.zeros(0, np.int64) if counters is None else counters
        first, is_new = self.head.rows, places < 0
        rows = first + int(np.count_nonzero(is_new))
        self._file.reserve_records(rows)
        self._redo.reserve(len(places) * (self._file.record_bytes + 8) + counters.nbytes)
        if rows > _FULL * self.state.entries:
            self._grow_index(rows)
        for snapshot in self._snapshots:
            snapshot.keep(self._file, places)
        _, targets, raised = self._redo_parts(len(places), len(counters))
        targets[:], raised[:] = places, counters
        targets[is_new] = np.arange(first, rows)
        index = {"index_file": self.state.index_file, "entries": self.state.entries}
        state = replace(state, head=replace(state.head, rows=rows), redo=(len(places), len(counters), first), **index)
        try:
            self._store(state, _IS_COPYING)
            self._copy_redo()
        except BaseException:  # such as KeyboardInterrupt: the script may still save the table
            self.state = self._load(self.head.spec)
            if self._commit.data[0] & _IS_COPYING:
                self._copy_redo()
            raise

    def set_head(self, head: TableHead, **changes: Any) -> None:
        """Sets the table's metadata and other fields of its state. Copies all records to a new file if their columns
        change.
        """
        state = replace(self.state, head=replace(head, rows=self.head.rows), **changes)
        if head.layout.has_bytes_of(self.head.layout):
            self._store(state)
        else:
            old = self.head.layout
            self._rewrite(state, (head.layout.converted(records, old) for _, records in self.pieces()))

    def drop_expired(self) -> None:
        """Copies the live records to a new file. Open snapshots keep the old file until they are closed."""
        live = (records[self.head.is_live(records)] for _, records in self.pieces())
        self._rewrite(replace(self.state, dropped_at=self.head.steps), live)

    def _redo_parts(self, count: int, counters: int) -> tuple[Array, Array, Array]:
        size = self._file.record_bytes
        numbers = self._redo.data[count * size : count * (size + 8) + 8 * counters].view(np.int64)
        return self._redo.data[: count * size].reshape(count, size), numbers[:count], numbers[count:]

    def _copy_redo(self) -> None:
        count, counters, first = self.state.redo
        records, places, raised = self._redo_parts(count, counters)
        self._file.read_ahead(first * self._file.record_bytes, self.head.rows * self._file.record_bytes)
        lookup_kernels.scatter(self._file.records, places, records)
        lookup_kernels.insert(self._index, words(records)[:, ID][places >= first], first)
        admission.raise_counters(self.sketch, raised)
        self._commit.data[0] &= _IS_VALID | _SLOT

    def _grow_index(self, rows: int) -> None:
        try:
            state, index = self._new_index(self.state, self._file, rows)
            self._store(state)
            self._index = index
        finally:
            self._remove_unused()

    def _rewrite(self, state: TableState, pieces: Iterator[Array]) -> None:
        try:
            number, rows = state.records_file + 1, 0
            file = RecordFile(self._directory, f"records.{number}", state.head.layout.size_bytes)
            for records in pieces:
                file.reserve_records(rows + len(records))
                file.between(rows, rows + len(records))[:] = records
                rows += len(records)
            state, index = replace(state, head=replace(state.head, rows=rows), records_file=number), self._index
            if rows != self.head.rows:
                state, index = self._new_index(state, file, rows)
            self._store(state)
            self._file, self._index = file, index
        finally:
            self._remove_unused()

    def _new_index(self, state: TableState, file: RecordFile, room: int) -> tuple[TableState, Array]:
        """Builds an index of the records in ``file``, with room for ``room`` ids."""
        entries, rows = _LEAST_ENTRIES, state.head.rows
        while room > _FULL * entries:
            entries *= 2
        index = self._open_index(state.index_file + 1, entries)
        for start in range(0, rows, count := piece_rows(file.record_bytes)):
            lookup_kernels.insert(index, words(file.between(start, min(start + count, rows)))[:, ID].copy(), start)
        return replace(state, index_file=state.index_file + 1, entries=entries), index

    def _open_index(self, number: int, entries: int) -> Array:
        file = GrowingFile(self._directory, f"index.{number}", 8 * entries)
        file.read_ahead(0, 8 * entries)
        return file.data[: 8 * entries].view(np.uint64)

    def _check_files(self) -> None:
        """Raises ConfigError if one of the table's files is missing or truncated."""
        if self._directory is None or not self.head.rows:
            return
        sizes = {
            f"records.{self.state.records_file}": self.head.rows * self.head.layout.size_bytes,
            f"index.{self.state.index_file}": 8 * self.state.entries,
        }
        for name, size_bytes in sizes.items():
            if not (path := self._directory / name).exists() or path.stat().st_size < size_bytes:
                raise damaged(f"{path} is missing or shorter than {size_bytes:,} bytes")

    def _remove_unused(self) -> None:
        if self._directory is not None:
            used = f"records.{self.state.records_file}", f"index.{self.state.index_file}"
            for path in [*self._directory.glob("records.[0-9]*"), *self._directory.glob("index.[0-9]*")]:
                if path.name not in used:
                    path.unlink()

    def _store(self, state: TableState, flags: int = 0) -> None:
        slot, encoded = ~int(self._commit.data[0]) & _SLOT, msgspec.msgpack.encode(state)
        self._slot(slot)[: 4 + len(encoded)] = np.frombuffer(len(encoded).to_bytes(4, "little") + encoded, np.uint8)
        self._commit.data[0] = _IS_VALID | slot | flags
        self.state = state

    def _load(self, spec: TableSpec) -> TableState:
        byte = int(self._commit.data[0])
        if not byte & _IS_VALID:
            return TableState(TableHead(spec, RecordLayout(spec.width, spec.dtype)))
        slot = self._slot(byte & _SLOT).tobytes()
        try:
            state = msgspec.msgpack.decode(slot[4 : 4 + int.from_bytes(slot[:4], "little")], type=TableState)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise damaged(f"the file commit in {self._directory} cannot be decoded: {error}") from None
        check_fit(spec, state.head.spec)
        return replace(state, head=replace(state.head, spec=replace(spec, seed=state.head.spec.seed)))

    def _slot(self, slot: int) -> Array:
        return self._commit.data[(1 + slot) * _SLOT_BYTES : (2 + slot) * _SLOT_BYTES]


def check_fit(spec: TableSpec, saved: TableSpec) -> None:
    """Raises ConfigError if saved rows cannot be rows of this table."""
    if (saved.width, saved.dtype) != (spec.width, spec.dtype):
        raise ConfigError(
            f"saved rows have {saved.width} values of {saved.dtype}; the Embedding has {spec.width} of {spec.dtype}",
            fix=f"paceline.Embedding({saved.width}, dtype=torch.{saved.dtype})",
        )
