"""Holds the distinct ids of a lookup with their rows, and computes the lookup's result and gradient from them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from paceline.core.params.c_calls import view_as_array
from paceline.extensions.embeddings import lookup_kernels, optimizer_kernels
from paceline.extensions.embeddings.table_spec import Array

# Arguments: ids, their rows, their gradient, the looked-up ids, and those ids' counts (None if an earlier backward pass
# has reported the counts).
GradientCallback = Callable[[Array, Tensor, Tensor, Array, Array | None], None]
_REQUIRES_GRAD = torch.empty(0, device="cpu", requires_grad=True)  # a dummy input, so that autograd calls ``backward``


class Lookup(NamedTuple):
    """The distinct ids of one lookup, and their rows. All fields are contiguous, on the CPU, and read-only."""

    ids: Array  # int64 [n], unique
    indices: Array  # a vector with each looked-up id's index in ``ids``
    counts: Array  # int64 [n]: the occurrences of each id
    rows: Tensor  # [n, width]
    is_rare: Tensor | None  # if ``admit`` > 1, bool [n]: True for ids that have no row yet


def read_lookup(ids: Tensor, read: Callable[[Tensor], tuple[Tensor, Tensor | None]]) -> Lookup:
    """Deduplicates ``ids`` (int64 on the CPU, any shape), and fetches their rows with ``read`` (``RowSource.read``)."""
    flat_ids = view_as_array(ids).ravel()
    firsts, inverse = lookup_kernels.unique_keys(np.zeros(len(flat_ids), np.uint8), flat_ids)
    unique_ids = flat_ids[firsts]
    return Lookup(unique_ids, inverse, np.bincount(inverse), *read(torch.from_numpy(unique_ids)))


class GatherRows(torch.autograd.Function):
    """Computes ``F.embedding`` for float32 and float64, with a faster backward pass."""

    @classmethod
    def from_lookup(cls, lookup: Lookup, shape: torch.Size, on_gradient: GradientCallback) -> Tensor:
        """Returns the lookup's result. ``shape``: the shape of the looked-up ids."""
        result: Tensor = cls.apply(_REQUIRES_GRAD, (lookup, shape, on_gradient))
        return result

    @staticmethod
    def forward(context: Any, _: Tensor, arguments: tuple[Lookup, torch.Size, GradientCallback]) -> Tensor:
        lookup, shape, context.on_gradient = arguments
        context.lookup = lookup
        context.uncounted = lookup.counts
        return lookup_kernels.gather_rows(lookup.rows, lookup.indices, shape)

    @staticmethod
    def backward(context: Any, output_gradient: Tensor) -> tuple[None, None]:
        ids, indices, _, rows, _ = context.lookup
        gradient, counts, context.uncounted = torch.zeros_like(rows), context.uncounted, None
        optimizer_kernels.add_scaled_rows(gradient, indices, output_gradient)
        context.on_gradient(ids, rows, gradient, ids, counts)
        return None, None
