"""Counts the occurrences of ids that have no row yet, in a count-min sketch with conservative update.

An id has three counters, all in the part of the sketch that belongs to its shard. So an estimate depends only on the
ids of that shard, not on the number of servers. Counters only grow: merging by maximum can be repeated. An estimate is
never too low; it is too high if other ids share all three counters.
"""

from __future__ import annotations

import numpy as np

from paceline.embeddings.row_records import damaged
from paceline.embeddings.table_spec import MAX_ADMIT, SHARDS, Array, mixed, shards

_BITS = 14  # a shard has 2^14 counters
COUNTERS = SHARDS << _BITS
_SALT = np.uint64(0xA0761D6478BD642F)
_SHIFTS = np.arange(3)[:, None] * _BITS


def count(sketch: Array, ids: Array, counts: Array) -> tuple[Array, Array]:
    """Returns the estimated occurrences of each id so far, and the changes that add ``counts``. Writes nothing.

    A change is an int64: the counter's place, then 8 bits with its new value."""
    hashes = mixed(ids.view(np.uint64) ^ _SALT).view(np.int64)
    places = (shards(ids) << _BITS) | ((hashes >> _SHIFTS) & ((1 << _BITS) - 1))
    before = sketch[places].min(axis=0).astype(np.int64)
    return before, ((places << 8) | np.minimum(before + counts, MAX_ADMIT)).reshape(-1)


def raise_counters(sketch: Array, changes: Array) -> None:
    if len(changes):
        np.maximum.at(sketch, changes >> 8, changes.astype(np.uint8))


def encode(sketch: Array) -> bytes:
    """Returns the non-zero counters as changes of 4 bytes each, or the whole sketch if they are many."""
    if 16 * np.count_nonzero(sketch) >= len(sketch):  # listing a million counters takes longer than copying all
        return sketch.tobytes()
    places = np.flatnonzero(sketch != 0)
    encoded: bytes = ((places << 8) | sketch[places]).astype("<u4").tobytes()
    return encoded


def merge(sketch: Array, encoded: bytes | memoryview) -> None:
    """Raises each counter to at least its encoded value. Raises ConfigError if the size is impossible."""
    if len(encoded) > COUNTERS or len(encoded) % 4:
        raise damaged(f"the admission counters have {len(encoded)} bytes")
    if len(encoded) == COUNTERS:
        np.maximum(sketch, np.frombuffer(encoded, np.uint8), out=sketch)
    else:
        raise_counters(sketch, np.frombuffer(encoded, "<u4"))
