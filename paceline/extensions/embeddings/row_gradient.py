"""The gradient of some rows of a table, and the mean of several workers' gradients."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from paceline.extensions.embeddings import optimizer_kernels
from paceline.extensions.embeddings.unique_ids import with_places


class RowGradient(NamedTuple):
    """The gradient of some rows of a table, and how often each id was looked up.

    ``ids``: int64 [n], unique. ``values``: their gradient, [n, width]. ``used``: int64 [m], unique: all ids looked up
    in training, including those still too rare to have a row. ``counts``: int64 [m], the occurrences of each.
    """

    ids: Tensor
    values: Tensor
    used: Tensor
    counts: Tensor


def mean_of(gradients: Sequence[RowGradient], shares: Sequence[float]) -> RowGradient:
    """Returns the sum of one or more gradients, weighted by ``shares`` and added in order; their counts are summed. A
    row's result does not depend on which other ids are present, even in rounding.
    """
    if len(gradients) == 1:
        return gradients[0] if shares[0] == 1 else gradients[0]._replace(values=gradients[0].values * shares[0])
    ids, places = with_places(np.concatenate([one.ids.numpy() for one in gradients]), has_runs=True)
    dtype, start = gradients[0].values.dtype, 0
    wide = torch.promote_types(dtype, torch.float32)
    values = torch.full((len(ids), gradients[0].values.shape[1]), -0.0, dtype=wide)  # adding to -0.0 changes no bit
    for one, share in zip(gradients, shares, strict=True):
        own = one.values.detach().to(wide).contiguous().numpy()
        optimizer_kernels.add_rows(values.numpy(), places[start : start + len(own)], own, share)
        start += len(own)
    used = ids
    if not all(one.used is one.ids for one in gradients):
        used, places = with_places(np.concatenate([one.used.numpy() for one in gradients]), has_runs=True)
    counts = np.zeros_like(used)
    np.add.at(counts, places, np.concatenate([one.counts.numpy() for one in gradients]))
    return RowGradient(torch.from_numpy(ids), values.to(dtype), torch.from_numpy(used), torch.from_numpy(counts))
