"""Counts the occurrences of ids that have no row yet, in a count-min sketch with conservative update.

An id has three counters, all in the part of the sketch that belongs to its shard. So an estimate depends only on the
ids of that shard, not on the number of servers. Counters only grow, so merging the same sketch twice does no harm. An
estimate is never too low; it is too high if other ids share all three counters.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
import numpy as np

from paceline.extensions.embeddings.row_records import damaged
from paceline.extensions.embeddings.table_spec import SHARDS, Array, TableSpec, mixed, shards

# With this many counters per id, hash collisions give 5 % of new ids a row too early: (1 - exp(-3 / 6.5)) ** 3.
_COUNTERS_PER_ID = 6.5
_LEAST_BITS, _MAX_BITS = 10, 21  # range of b, where each shard of the count-min sketch has 2^b counters
_SALT = np.uint64(0xA0761D6478BD642F)
# An id's 64-bit hash is cut into three counter indices, which start at these bits. The bits are the same for all sketch
# sizes, so a sketch can be merged into a larger one.
_SHIFTS = np.arange(3)[:, None] * _MAX_BITS
_SAMPLE = 1 << 14  # number of counters sampled to estimate how many ids get a row too early


class _SavedShard(msgspec.Struct, frozen=True, array_like=True):
    """The saved counters of one shard. ``data`` has one packed bit array for each bit of the counters; if ``is_list``,
    it has the index and value of each nonzero counter instead.
    """

    shard: Annotated[int, msgspec.Meta(ge=0, lt=SHARDS)]
    bits: Annotated[int, msgspec.Meta(ge=_LEAST_BITS, le=_MAX_BITS)]
    is_list: bool
    data: memoryview


def size_of(spec: TableSpec) -> int:
    """Returns the number of one-byte counters in a table's sketch; 0 if every id gets a row at once."""
    wanted = int(spec.distinct_ids * _COUNTERS_PER_ID) // SHARDS
    return SHARDS << max(wanted.bit_length(), _LEAST_BITS) if spec.admit > 1 else 0


def count(sketch: Array, ids: Array, counts: Array, admit: int) -> tuple[Array, Array]:
    """Returns the estimated occurrences of each id so far, and the counter updates that would add ``counts``.

    Does not change the sketch. A counter stops at ``admit - 1``. An update is an int64: ``index << 8 | new value``.
    """
    hashes, size = mixed(ids.view(np.uint64) ^ _SALT).view(np.int64), len(sketch) // SHARDS
    places = shards(ids) * size + ((hashes >> _SHIFTS) & (size - 1))
    before = np.minimum(sketch[places].min(axis=0).astype(np.int64), admit - 1)
    return before, ((places << 8) | np.minimum(before + counts, admit - 1)).reshape(-1)


def raise_counters(sketch: Array, changes: Array) -> None:
    if len(changes):
        np.maximum.at(sketch, changes >> 8, changes.astype(np.uint8))


def early_share(sketch: Array, ids: Array, admit: int) -> float:
    """Estimates the fraction of new ids that hash collisions would give a row at their first occurrence. Samples the
    counters in the shards of ``ids``.
    """
    parts = sketch.reshape(SHARDS, -1)
    sample = parts[shards(ids[: max(_SAMPLE // parts.shape[1], 1)]), :_SAMPLE]
    return (int(np.count_nonzero(sample >= admit - 1)) / max(sample.size, 1)) ** 3


def encode(sketch: Array) -> bytes:
    """Serializes the sketch, without shards whose counters are all zero. With ``admit=2``, a counter needs at most one
    bit.
    """
    saved = []
    for shard, counters in enumerate(sketch.reshape(SHARDS, -1) if len(sketch) else ()):
        if used := np.count_nonzero(counters):
            if is_list := bool(128 * used < len(counters)):  # stores only the nonzero counters if they are few
                places = np.flatnonzero(counters != 0)
                data = ((places << 8) | counters[places]).astype("<u4").tobytes()
            else:
                planes = range(int(counters.max()).bit_length())
                data = b"".join(np.packbits(counters & (1 << bit)).tobytes() for bit in planes)
            saved.append(_SavedShard(shard, len(counters).bit_length() - 1, is_list, memoryview(data)))
    return msgspec.msgpack.encode(saved) if saved else b""


def merge(sketch: Array, encoded: bytes | memoryview) -> None:
    """Merges a serialized sketch into ``sketch`` by the element-wise maximum. Their sizes may differ; no estimate gets
    lower. Raises ConfigError if the input is damaged.
    """
    try:
        for saved in msgspec.msgpack.decode(encoded, type=list[_SavedShard]) if len(encoded) else ():
            own, counters = sketch.reshape(SHARDS, -1)[saved.shard], _decoded(saved)
            folded = own.reshape(-1, min(len(own), len(counters)))
            np.maximum(folded, counters.reshape(-1, folded.shape[1]).max(axis=0), out=folded)
    except (msgspec.DecodeError, ValueError, IndexError) as error:
        raise damaged(f"the admission counters cannot be decoded: {error}") from None


def _decoded(saved: _SavedShard) -> Array:
    counters = np.zeros(1 << saved.bits, np.uint8)
    if saved.is_list:
        raise_counters(counters, np.frombuffer(saved.data, "<u4"))
    else:
        for bit, plane in enumerate(np.frombuffer(saved.data, np.uint8).reshape(-1, len(counters) // 8)[:8]):
            counters |= np.unpackbits(plane) << bit
    return counters
