"""Finds the distinct ids of a batch with numpy, whose sort takes a fraction of the time of ``torch.unique``."""

from __future__ import annotations

import numpy as np

from paceline.extensions.embeddings.table_spec import Array


def sorted_unique(ids: Array) -> Array:
    sorted_ids = np.sort(ids)
    unique: Array = sorted_ids[_first_occurrence_mask(sorted_ids)]
    return unique


def unique_with_inverse(ids: Array, *, has_sorted_runs: bool = False) -> tuple[Array, Array]:
    """Returns the sorted distinct values of a vector, and each id's index among them. ``has_sorted_runs``: the vector
    probably consists of a few sorted runs, for which a stable sort is faster.
    """
    order = np.argsort(ids, kind="stable" if has_sorted_runs else None)
    sorted_ids, inverse = ids[order], np.empty(len(ids), np.int64)
    is_first = _first_occurrence_mask(sorted_ids)
    inverse[order] = is_first.cumsum() - 1
    return sorted_ids[is_first], inverse


def _first_occurrence_mask(sorted_ids: Array) -> Array:
    is_first = np.ones(len(sorted_ids), bool)
    np.not_equal(sorted_ids[1:], sorted_ids[:-1], out=is_first[1:])
    return is_first
