"""Defines the binary formats of a *record* (one stored row) and a *head* (a table's metadata).

A record has four fields of 8 bytes (id, count, last step, last time), then the row's values, then the optimizer's
state. A head has a ``TableHead`` in msgpack, preceded by its size and CRC-32, and followed by the occurrence counters
of ids that have no row yet.
"""

from __future__ import annotations

import struct
import zlib
from functools import lru_cache
from typing import Annotated

import msgspec
import numpy as np
import torch
from torch import Tensor

from paceline.core.params.flat_layout import DTYPES
from paceline.errors import ConfigError
from paceline.extensions.embeddings.table_spec import ITEM_BYTES, Array, TableSpec

# Indices of a record's 8-byte header fields; the time is float64, the rest int64.
ID, COUNT, LAST_STEP, LAST_TIME = range(4)
HEADER_BYTES = 32
VALUES = "weight"  # name of the column with the embedding vectors
STATE = "state."  # prefix of the names of columns that hold optimizer state
_PREFIX = struct.Struct("<II")
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class StateColumn(msgspec.Struct, frozen=True):
    """Optimizer state with ``width`` values for each row. ``start``: its value in new rows."""

    name: str
    width: Annotated[int, msgspec.Meta(ge=1)]
    start: float = 0.0


class RecordLayout(msgspec.Struct, frozen=True):
    """The columns of a stored row: ``width`` values, then the optimizer's ``state``, all of ``dtype``. ``optimizer``:
    the name of the optimizer class that the state belongs to.
    """

    width: int
    dtype: str
    state: tuple[StateColumn, ...] = ()
    optimizer: str = ""

    @property
    def widths(self) -> dict[str, int]:
        """The width of each column, in the record's order."""
        return {VALUES: self.width} | {column.name: column.width for column in self.state}

    @property
    def size_bytes(self) -> int:
        return HEADER_BYTES + -(-sum(self.widths.values()) * ITEM_BYTES[self.dtype] // 8) * 8

    def has_bytes_of(self, other: RecordLayout) -> bool:
        """True if both layouts have the same dtype, and the same columns at the same offsets."""
        return self.dtype == other.dtype and [*self.widths.items()] == [*other.widths.items()]

    def columns(self, records: Array) -> dict[str, Tensor]:
        """Returns a view of each column. ``records``: uint8 [n, size_bytes], contiguous and writable."""
        dtype, widths = DTYPES[self.dtype], self.widths
        if not len(records):
            return {name: torch.empty(0, width, dtype=dtype) for name, width in widths.items()}
        values = torch.from_numpy(records.reshape(-1)).view(dtype).view(len(records), -1)
        found, start = {}, HEADER_BYTES // dtype.itemsize
        for name, width in widths.items():
            found[name] = values[:, start : start + width]
            start += width
        return found

    @lru_cache(maxsize=64)  # noqa: B019  a layout is small
    def blank(self) -> Array:
        """Returns a read-only template row, uint8 [1, size_bytes], with zeros and the initial optimizer state."""
        record = np.zeros((1, self.size_bytes), np.uint8)
        columns = self.columns(record)
        for column in self.state:
            columns[column.name].fill_(column.start)
        record.flags.writeable = False
        return record

    def converted(self, records: Array, old: RecordLayout) -> Array:
        """Returns records of the layout ``old`` in this layout. New columns get their starting values."""
        if self.has_bytes_of(old):
            return records
        new = self.blank().repeat(len(records), axis=0)
        new[:, :HEADER_BYTES] = records[:, :HEADER_BYTES]
        before = old.columns(records)
        for name, column in self.columns(new).items():
            if name in before and before[name].shape == column.shape:
                column.copy_(before[name])
        return new


class TableHead(msgspec.Struct, frozen=True):
    """A table's metadata. ``rows``: the number of stored rows, including expired ones. ``time_s``: the Unix time of the
    last step. ``scalars``: the optimizer's state that all rows share, such as Adam's step.
    """

    spec: TableSpec
    layout: RecordLayout
    rows: _Count = 0
    steps: _Count = 0
    time_s: float = 0.0
    scalars: dict[str, float] = {}

    def is_live(self, records: Array) -> Array:
        """Returns bool [n]: False for expired records. Only the header of each record is needed.

        Age is measured at the table's last step, not now, so no row expires while the table is not trained.
        """
        live = np.ones(len(records), bool)
        if self.spec.expire_steps:
            live &= words(records)[:, LAST_STEP] > self.steps - self.spec.expire_steps
        if self.spec.expire_s:
            live &= times(records) > self.time_s - self.spec.expire_s
        return live


def words(records: Array) -> Array:
    """Returns the records viewed as int64, to be indexed by the header fields ``ID``, ``COUNT`` and ``LAST_STEP``."""
    return records.view(np.int64)


def times(records: Array) -> Array:
    """Returns a view of the records' times of last use."""
    return records.view(np.float64)[:, LAST_TIME]


def encode_head(head: TableHead, counters: bytes = b"") -> bytes:
    described = msgspec.msgpack.encode((head, len(counters), zlib.crc32(counters)))
    return b"".join([_PREFIX.pack(len(described), zlib.crc32(described)), described, counters])


def describe_head(head: bytes) -> TableHead:
    """Decodes a snapshot's metadata, without reading its occurrence counters. Raises ConfigError if it is damaged."""
    return _split(head)[0]


def without_counters(head: bytes) -> bytes:
    """Returns a table's encoded metadata without its occurrence counters, if it has any. Raises ConfigError."""
    return encode_head(_described(head)[0])


def fingerprint(head: bytes) -> bytes:
    """Returns a prefix that identifies a table's encoded metadata. It has the checksum of the occurrence counters, but
    not the counters.
    """
    return bytes(head[: _PREFIX.size + _PREFIX.unpack_from(head)[0]])


def counters_of(head: bytes) -> memoryview:
    """Returns the encoded occurrence counters of ids that have no row yet. Raises ConfigError if they are damaged."""
    _, counters, checksum = _split(head)
    if zlib.crc32(counters) != checksum:
        raise damaged("the checksum of the admission counters is wrong")
    return counters


def decode_records(head: bytes, records: Array) -> dict[str, Tensor]:
    """Returns copies of the columns of all records that have not expired. Raises ConfigError for damaged input.

    The keys: "ids", "count", "last_step" (int64 [n]), "last_time" (float64 [n], Unix seconds), "weight" ([n, width]),
    and "state.<name>" for each column of the optimizer."""
    described = describe_head(head)
    records = live_records(described, records)
    found = {
        "ids": torch.from_numpy(words(records)[:, ID].copy()),
        "count": torch.from_numpy(words(records)[:, COUNT].copy()),
        "last_step": torch.from_numpy(words(records)[:, LAST_STEP].copy()),
        "last_time": torch.from_numpy(times(records).copy()),
    }
    for name, column in described.layout.columns(records).items():
        found[name if name == VALUES else STATE + name] = column.clone(memory_format=torch.contiguous_format)
    return found


def live_records(head: TableHead, records: Array) -> Array:
    """Returns the records that have not expired, contiguous and writable. Raises ConfigError if their size is wrong."""
    size = head.layout.size_bytes
    if not records.size:
        return np.empty((0, size), np.uint8)
    if records.dtype != np.uint8 or records.shape[1:] != (size,):
        raise damaged(f"the records are {records.dtype} {list(records.shape)}; the head describes uint8 [n, {size}]")
    records = np.require(records, requirements=["C", "W"])
    if records.ctypes.data % 8:
        records = records.copy()
    return records if (live := head.is_live(records)).all() else records[live]


def damaged(why: str) -> ConfigError:
    return ConfigError("the saved rows of an Embedding are damaged", why=why, fix="use an earlier checkpoint")


def _split(head: bytes) -> tuple[TableHead, memoryview, int]:
    found, counters, counters_bytes, checksum = _described(head)
    if len(counters) != counters_bytes:
        raise damaged(f"the head has {len(counters)} bytes of admission counters instead of {counters_bytes}")
    return found, counters, checksum


def _described(head: bytes) -> tuple[TableHead, memoryview, int, int]:
    """Returns the decoded metadata, the bytes after it, and the expected size and checksum of the occurrence
    counters.
    """
    if len(head) < _PREFIX.size:
        raise damaged(f"the head has only {len(head)} bytes")
    size, checksum = _PREFIX.unpack_from(head)
    rest = memoryview(head)[_PREFIX.size :]
    if zlib.crc32(rest[:size]) != checksum:
        raise damaged("the checksum of the table's metadata is wrong")
    try:
        found, counters_bytes, checksum = msgspec.msgpack.decode(rest[:size], type=tuple[TableHead, int, int])
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise damaged(f"the head cannot be decoded: {error}") from None
    found.spec.check()
    spec, layout = found.spec, found.layout
    if (layout.width, layout.dtype) != (spec.width, spec.dtype) or len(layout.widths) != len(layout.state) + 1:
        raise damaged("the columns in the head do not fit its table")
    if any(column.width > spec.width for column in layout.state):
        raise damaged("the optimizer's state in the head is wider than the rows")
    return found, rest[size:], counters_bytes, checksum
