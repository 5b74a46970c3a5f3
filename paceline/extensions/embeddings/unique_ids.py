"""Finds the distinct ids of a batch with numpy, whose sort takes a fraction of the time of ``torch.unique``."""

from __future__ import annotations

import numpy as np

from paceline.extensions.embeddings.table_spec import Array


def distinct(ids: Array) -> Array:
    """Returns the sorted distinct values of a vector."""
    ordered = np.sort(ids)
    found: Array = ordered[_is_first(ordered)]
    return found


def with_places(ids: Array, *, has_runs: bool = False) -> tuple[Array, Array]:
    """Returns the sorted distinct values of a vector, and each id's index among them. ``has_runs``: the vector probably
    consists of a few sorted runs, for which a stable sort is faster.
    """
    order = np.argsort(ids, kind="stable" if has_runs else None)
    ordered, places = ids[order], np.empty(len(ids), np.int64)
    is_first = _is_first(ordered)
    places[order] = is_first.cumsum() - 1
    return ordered[is_first], places


def _is_first(ordered: Array) -> Array:
    is_first = np.ones(len(ordered), bool)
    np.not_equal(ordered[1:], ordered[:-1], out=is_first[1:])
    return is_first
