"""Batches for the models whose layers ``--layout`` chooses."""

from __future__ import annotations

import torch
from torch import Tensor

WIDTH = 6


def batches(*shape: int, count: int = 3) -> list[Tensor]:
    generator = torch.Generator().manual_seed(1)
    return [torch.randn(*shape, generator=generator, dtype=torch.float64) for _ in range(count)]
