"""The hash index of an exported table, which finds an id's row without reading the other rows.

The index has 2n + 1 entries for n rows: a row's number plus 1, or 0 if the entry is free. A search probes linearly from
``splitmix64(id + salt) % entries``. Unlike the index used in training, this one is checked as it is read, since the
file may be damaged, and takes only 8 bytes per row.
"""

from __future__ import annotations

import numpy as np

from paceline.core.checkpoint.safetensors import InvalidFileError
from paceline.extensions.embeddings.table_spec import Array, mixed

# Limit on the probes of one search. In a half-full index, a search reaches it with a probability below 1e-80. The salt
# is random, so that nobody can choose ids that collide.
_MAX_PROBES = 1024


def index_layout(rows: int) -> tuple[str, int]:
    """Returns the dtype and the number of entries of the index for this number of rows."""
    return "int32" if rows < 2**31 else "int64", 2 * rows + 1


def add_to_index(index: Array, salt: int, ids: Array, first_row: int) -> None:
    """Inserts int64 ids into the hash index, with consecutive row numbers starting at ``first_row``."""
    entries, at = np.arange(first_row + 1, first_row + 1 + len(ids)), _first_entries(index, salt, ids)
    for _ in range(_MAX_PROBES):
        is_free = index[at] == 0
        index[at[is_free]] = entries[is_free]  # if several ids hash to the same free entry, one of them gets it
        is_left = index[at] != entries
        entries, at = entries[is_left], (at[is_left] + 1) % len(index)
        if not len(at):
            return
    raise AssertionError("a table has the same id many times")


def search_index(index: Array, salt: int, known: Array, ids: Array) -> Array:
    """Returns the position of each id in ``known``, or -1. Raises Unusable if it finds that the index is damaged."""
    rows, left, at = np.full(len(ids), -1), np.arange(len(ids)), _first_entries(index, salt, ids)
    for _ in range(min(_MAX_PROBES, len(index))):
        entries = index[at]
        is_used = entries != 0
        left, at, entries = left[is_used], at[is_used], entries[is_used]
        if not len(left):
            return rows
        if entries.min() < 0 or entries.max() > len(known):
            raise InvalidFileError("its index names a row that does not exist")
        is_hit = known[entries - 1] == ids[left]
        rows[left[is_hit]] = entries[is_hit] - 1
        left, at = left[~is_hit], (at[~is_hit] + 1) % len(index)
    raise InvalidFileError("its index has too few free entries")


def _first_entries(index: Array, salt: int, ids: Array) -> Array:
    entries: Array = mixed(ids.view(np.uint64) + np.uint64(salt)) % np.uint64(len(index))
    return entries.view(np.int64)
