"""Counts the occurrences of ids that have no row yet, in a count-min sketch with conservative update.

An id has three counters, all in the part of the sketch that belongs to its shard. So an estimate depends only on the
ids of that shard, not on the number of servers. Counters only grow: merging by maximum can be repeated. An estimate is
never too low; it is too high if other ids share all three counters.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
import numpy as np

from paceline.embeddings.row_records import damaged
from paceline.embeddings.table_spec import MAX_DISTINCT_IDS, SHARDS, Array, TableSpec, mixed, shards

EARLY_SHARE = 0.05  # of new ids that may be admitted at their first occurrence, before the user is warned
_COUNTERS_PER_ID = 6.5  # gives that share: (1 - exp(-3 / 6.5)) ** 3
_LEAST_BITS, _MOST_BITS = 10, 21  # a shard has 2^bits counters
_LEAST_IDS = 160_000  # the smallest sketch is enough for so many
_SALT = np.uint64(0xA0761D6478BD642F)
_SHIFTS = np.arange(3)[:, None] * _MOST_BITS  # the same for all sizes, so a sketch can be merged into a larger one
_SAMPLE = 1 << 14  # counters that are read to estimate the share


class _SavedShard(msgspec.Struct, frozen=True, array_like=True):
    """``data``: a packed array for each bit of the counters, or if ``is_list`` the changes that raise zeros to them."""

    shard: Annotated[int, msgspec.Meta(ge=0, lt=SHARDS)]
    bits: Annotated[int, msgspec.Meta(ge=_LEAST_BITS, le=_MOST_BITS)]
    is_list: bool
    data: memoryview


def size_of(spec: TableSpec) -> int:
    """Returns the number of counters, of one byte each; 0 if the table admits all ids."""
    wanted = int(spec.distinct_ids * _COUNTERS_PER_ID) // SHARDS
    return SHARDS << max(wanted.bit_length(), _LEAST_BITS) if spec.admit > 1 else 0


def count(sketch: Array, ids: Array, counts: Array, admit: int) -> tuple[Array, Array]:
    """Returns the estimated occurrences of each id so far, and the changes that add ``counts``. Writes nothing.

    A counter stops at ``admit - 1``. A change is an int64: the counter's place, then 8 bits with its new value."""
    hashes, size = mixed(ids.view(np.uint64) ^ _SALT).view(np.int64), len(sketch) // SHARDS
    places = shards(ids) * size + ((hashes >> _SHIFTS) & (size - 1))
    before = np.minimum(sketch[places].min(axis=0).astype(np.int64), admit - 1)
    return before, ((places << 8) | np.minimum(before + counts, admit - 1)).reshape(-1)


def raise_counters(sketch: Array, changes: Array) -> None:
    if len(changes):
        np.maximum.at(sketch, changes >> 8, changes.astype(np.uint8))


def early_share(sketch: Array, ids: Array, admit: int) -> float:
    """Estimates the share of new ids that would be admitted at their first occurrence, in the shards of some ids."""
    parts = sketch.reshape(SHARDS, -1)
    sample = parts[shards(ids[: max(_SAMPLE // parts.shape[1], 1)]), :_SAMPLE]
    return (int(np.count_nonzero(sample >= admit - 1)) / max(sample.size, 1)) ** 3


def early_warning(name: str, spec: TableSpec) -> tuple[str, str, str]:
    """Returns what has happened, why, and the fix, for a table whose ``early_share`` is above ``EARLY_SHARE``."""
    more = min(10 * max(spec.distinct_ids, _LEAST_IDS), MAX_DISTINCT_IDS)
    return (
        f"{name} admits more than {EARLY_SHARE:.0%} of new ids before they have occurred {spec.admit} times",
        f"it has counted more distinct ids than its counters are made for (distinct_ids={spec.distinct_ids:_})",
        f"create it with distinct_ids={more:_}, or the number that you expect, and train from the start"
        if more > spec.distinct_ids
        else "divide the ids among several Embeddings",
    )


def encode(sketch: Array) -> bytes:
    """Returns the shards that have counted anything. For ``admit=2`` they take at most one bit a counter."""
    saved = []
    for shard, counters in enumerate(sketch.reshape(SHARDS, -1) if len(sketch) else ()):
        if used := np.count_nonzero(counters):
            if is_list := bool(128 * used < len(counters)):  # listing many counters takes longer than packing all
                places = np.flatnonzero(counters != 0)
                data = ((places << 8) | counters[places]).astype("<u4").tobytes()
            else:
                planes = range(int(counters.max()).bit_length())
                data = b"".join(np.packbits(counters & (1 << bit)).tobytes() for bit in planes)
            saved.append(_SavedShard(shard, len(counters).bit_length() - 1, is_list, memoryview(data)))
    return msgspec.msgpack.encode(saved) if saved else b""


def merge(sketch: Array, encoded: bytes | memoryview) -> None:
    """Raises each counter to at least its encoded value. The encoded sketch may have another size; no estimate gets
    lower by that. Raises ConfigError if the input is damaged."""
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
