"""The gradient of some rows of a table, and the mean of several workers' gradients."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from paceline.extensions.embeddings import optimizer_kernels
from paceline.extensions.embeddings.unique_ids import unique_with_inverse


class RowGradient(NamedTuple):
    """The gradient of some rows of a table, and how often each id was looked up.

    ``ids``: int64 [n], unique. ``values``: their gradient, [n, width]. ``lookup_ids``: int64 [m], unique: all ids
    looked up in training, including those still too rare to have a row. ``lookup_counts``: int64 [m], the occurrences
    of each.
    """

    ids: Tensor
    values: Tensor
    lookup_ids: Tensor
    lookup_counts: Tensor


def average_gradients(gradients: Sequence[RowGradient], weights: Sequence[float]) -> RowGradient:
    """Returns the sum of one or more gradients, weighted by ``weights`` and added in order; their counts are summed. A
    row's result does not depend on which other ids are present, even in rounding.
    """
    if len(gradients) == 1:
        return gradients[0] if weights[0] == 1 else gradients[0]._replace(values=gradients[0].values * weights[0])
    ids, inverse = unique_with_inverse(
        np.concatenate([gradient.ids.numpy() for gradient in gradients]), has_sorted_runs=True
    )
    dtype, start = gradients[0].values.dtype, 0
    sum_dtype = torch.promote_types(dtype, torch.float32)
    # Adding to -0.0 changes no bit.
    values = torch.full((len(ids), gradients[0].values.shape[1]), -0.0, dtype=sum_dtype)
    for gradient, weight in zip(gradients, weights, strict=True):
        gradient_values = gradient.values.detach().to(sum_dtype).contiguous().numpy()
        optimizer_kernels.add_scaled_rows(
            values.numpy(), inverse[start : start + len(gradient_values)], gradient_values, weight
        )
        start += len(gradient_values)
    lookup_ids = ids
    if not all(gradient.lookup_ids is gradient.ids for gradient in gradients):
        lookup_ids, inverse = unique_with_inverse(
            np.concatenate([gradient.lookup_ids.numpy() for gradient in gradients]), has_sorted_runs=True
        )
    counts = np.zeros_like(lookup_ids)
    np.add.at(counts, inverse, np.concatenate([gradient.lookup_counts.numpy() for gradient in gradients]))
    return RowGradient(torch.from_numpy(ids), values.to(dtype), torch.from_numpy(lookup_ids), torch.from_numpy(counts))
