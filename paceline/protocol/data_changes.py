"""Decides how a loader's data differs from the data at a checkpoint."""

from __future__ import annotations

import msgspec

INDICES_COLUMN = "indices"  # a data set attribute with this name holds sample indices, as in a ``Subset``
# Computed features may differ in their last digits, depending on the number of threads or the processor. So differences
# up to this fraction of a column's largest value are ignored.
_RELATIVE_TOLERANCE = 1e-3

RowChecksums = dict[int, int | float]  # row index -> checksum of that row, for a sample of the rows


class DataSummary(msgspec.Struct, frozen=True):
    """A few numbers that describe a loader's data (``core/data/data_summary.py``).

    ``samples``: the number of samples; None if unknown. ``columns``: name of a data set's attribute -> checksums of its
    rows.
    """

    samples: int | None = None
    columns: dict[str, RowChecksums] = {}


def compare_data_summaries(old: DataSummary, new: DataSummary) -> str:
    """Returns how ``new`` differs from ``old``, as the rest of a sentence that begins with "the loader"; or ""."""
    if old.samples is not None and new.samples is not None and old.samples != new.samples:
        return f"has {new.samples:,} samples instead of {old.samples:,}"
    # A column without any value is a cache that the script fills, perhaps from a file of its last start.
    common = [
        name for name, rows in old.columns.items() if any(rows.values()) and any(new.columns.get(name, {}).values())
    ]
    changed = sorted(name for name in common if _columns_differ(old.columns[name], new.columns[name]))
    return f"has other samples, or has them in another order (in {', '.join(changed)})" if changed else ""


def _columns_differ(old: RowChecksums, new: RowChecksums) -> bool:
    tolerance = _RELATIVE_TOLERANCE * max(map(abs, old.values()), default=0)
    return any(abs(old[row] - new[row]) > (tolerance if isinstance(old[row], float) else 0) for row in old.keys() & new)
