"""Measures how far local steps have moved the weights, for the back-off of ``--scale-lr auto``."""

from __future__ import annotations

from collections.abc import Sequence

import torch


@torch.no_grad()
def relative_change(changes: Sequence[torch.Tensor], weights: Sequence[torch.Tensor]) -> float:
    """Returns a mean of the tensors' ``|change| / |weight|``, from 0 to 1; 1 after an overflow.

    The mean is geometric, and weighted by the squared changes. So neither a large table that hardly moves nor a bias
    that starts at zero decides it.
    """
    norms = [[torch.linalg.vector_norm(tensor).item() for tensor in tensors] for tensors in (changes, weights)]
    change_norms, weight_norms = torch.tensor(norms, dtype=torch.float64, device="cpu")
    if not change_norms.any():
        return 0.0
    shares = change_norms.square() / change_norms.square().sum()
    return float((change_norms / weight_norms).clamp(max=1).pow(shares).prod().nan_to_num(1.0))
