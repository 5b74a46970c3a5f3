"""Decides how a loader's data differs from the data at a checkpoint, and whether that may spoil the result."""

from __future__ import annotations

import msgspec

INDICES = "indices"  # the last part of the name of a column that selects samples, as in a ``Subset``
# Computed features may differ in their last digits with the number of threads or the processor. This share of a
# column's largest value is no change.
_TOLERANCE = 1e-3

Column = dict[int, int | float]  # row -> a checksum of that row; only some rows are there


class DataSummary(msgspec.Struct, frozen=True):
    """A few numbers that describe a loader's data (``core/data/data_summary.py``).

    ``samples``: None if unknown. ``sampler``: the name of its class. ``columns``: by the attribute that has the rows.
    """

    samples: int | None = None
    sampler: str = ""
    columns: dict[str, Column] = {}


class DataChange(msgspec.Struct, frozen=True):
    """``what``: completes "the loader ...". ``is_other_split``: True if rows may have moved to or from the test set."""

    what: str
    is_other_split: bool = False


def compare_data(old: DataSummary, new: DataSummary) -> DataChange | None:
    """Returns how ``new`` differs from ``old``; None if it does not.

    Samples that were appended leave the split as it is. So do other values in some columns, as after a new
    normalisation, while other columns show that the samples are in their places.
    """
    both = {name: (rows, new.columns[name]) for name, rows in old.columns.items() if name in new.columns}
    changed = {name for name, pair in both.items() if _differ(*pair)}
    indices = {name for name in both if name.rpartition(".")[2] == INDICES}
    varying = {name for name, (rows, _) in both.items() if len(set(rows.values())) > 1} - indices
    if old.samples is not None and new.samples is not None and old.samples != new.samples:
        what = f"has {new.samples:,} samples instead of {old.samples:,}"
        if changed:
            return DataChange(f"{what}, and other samples in the old positions", is_other_split=True)
        return DataChange(what, is_other_split=bool(indices) and new.samples < old.samples)
    if changed & indices or (varying and varying <= changed):
        return DataChange("has other samples, or has them in another order", is_other_split=True)
    if changed:
        return DataChange(f"has other values in {', '.join(sorted(changed))}")
    if old.sampler != new.sampler:
        return DataChange(f"has a {new.sampler} instead of a {old.sampler}") if old.sampler and new.sampler else None
    return None


def _differ(old: Column, new: Column) -> bool:
    most = _TOLERANCE * max(map(abs, old.values()), default=0)
    return any(abs(old[row] - new[row]) > (most if isinstance(old[row], float) else 0) for row in old.keys() & new)
