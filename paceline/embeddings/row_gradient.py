"""The gradient of some rows of a table, and the mean of several workers' gradients."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor


class RowGradient(NamedTuple):
    """``ids``: int64 [n], unique. ``values``: [n, width]. ``used``: int64 [m], unique: all ids of the training lookups,
    so ``ids`` and those that are not admitted yet. ``counts``: int64 [m], how often each of ``used`` occurred."""

    ids: Tensor
    values: Tensor
    used: Tensor
    counts: Tensor


def mean_of(gradients: Sequence[RowGradient], shares: Sequence[float]) -> RowGradient:
    """Returns the sum of share x values, added in the order given, and the sum of the counts. Needs one gradient or
    more. The bits of a row do not depend on the other ids."""
    if len(gradients) == 1:
        return gradients[0] if shares[0] == 1 else gradients[0]._replace(values=gradients[0].values * shares[0])
    ids, places = torch.unique(torch.cat([one.ids for one in gradients]), return_inverse=True)
    dtype = gradients[0].values.dtype
    shape = len(ids), gradients[0].values.shape[1]
    values = torch.full(shape, -0.0, dtype=torch.promote_types(dtype, torch.float32))  # -0.0 + x has the bits of x
    for one, share, own in zip(gradients, shares, places.split([len(one.ids) for one in gradients]), strict=True):
        # not index_add_ with alpha, whose fused multiply-add depends on a value's position
        values.index_copy_(0, own, values.index_select(0, own).add_(one.values.to(values.dtype) * share))
    used = ids
    if not all(torch.equal(one.used, one.ids) for one in gradients):
        used, places = torch.unique(torch.cat([one.used for one in gradients]), return_inverse=True)
    counts = torch.zeros_like(used).index_add_(0, places, torch.cat([one.counts for one in gradients]))
    return RowGradient(ids, values.to(dtype), used, counts)
