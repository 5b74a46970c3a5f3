"""Decides what a store warns its user of. The warnings travel from a row server to a worker, which prints each once."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from paceline.errors import warning
from paceline.extensions.embeddings.table_spec import MAX_DISTINCT_IDS, TableSpec

_EARLY_SHARE = 0.05
_LEAST_IDS = 160_000  # number of distinct ids that the smallest sketch can count
# Measured: building an index of 128 MB with 160 MB for all files did not finish within 100 s.
_INDEX_SHARE = 0.5


class RowWarning(msgspec.Struct, frozen=True, array_like=True):
    """A warning about a table. ``what`` is printed after the table's name."""

    what: str
    why: str
    fix: str


class WarnedOnce:
    """Formats each kind of warning about one table only the first time that it occurs."""

    def __init__(self) -> None:
        self._shown = set[str]()

    def new(self, name: str, warnings: Iterable[RowWarning]) -> list[str]:
        found = {one.what: one for one in warnings if one.what not in self._shown}
        self._shown.update(found)
        return [warning(f"{name} {one.what}", why=one.why, fix=one.fix) for one in found.values()]


def of_admission(spec: TableSpec, early_share: float) -> RowWarning | None:
    """Returns a warning if hash collisions give too large a share of new ids a row too early."""
    if early_share <= _EARLY_SHARE:
        return None
    more = min(10 * max(spec.distinct_ids, _LEAST_IDS), MAX_DISTINCT_IDS)
    return RowWarning(
        f"admits more than {_EARLY_SHARE:.0%} of new ids before they have occurred {spec.admit} times",
        f"it has counted more distinct ids than its counters are made for (distinct_ids={spec.distinct_ids:_})",
        f"create it with distinct_ids={more:_}, or the number that you expect, and train from the start"
        if more > spec.distinct_ids
        else "divide the ids among several Embeddings",
    )


def of_indexes(index_bytes: int, cache_bytes: int) -> RowWarning | None:
    """Returns a warning if the hash indexes of a process need too much of the memory in which it can cache files."""
    if index_bytes <= _INDEX_SHARE * cache_bytes:
        return None
    return RowWarning(
        "is outgrowing the memory for its index, and training may soon nearly stand still",
        f"the indexes of the tables need up to {index_bytes / 1e6:,.0f} MB of the {cache_bytes / 1e6:,.0f} MB"
        " that the machine has left; rows may be on disk, but indexes must stay in memory",
        "resume on more machines or with more memory, or keep fewer rows with admit= or expire=",
    )
