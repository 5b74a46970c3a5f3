"""A small training on any device, for real GPUs and for imitated ones."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.paces import Async, Bounded, Local, Pace, Quorum, Sync

PACES: list[tuple[Pace, int]] = [
    (Sync(), 3),
    (Local(4), 2),
    (Local(3, outer_momentum=0.5), 2),
    (Quorum(1), 1),
    (Bounded(0), 1),
    (Async(), 1),
    (Async(3), 1),
]


def train(
    devices: Sequence[str], make: Callable[[list[nn.Parameter]], optim.Optimizer]
) -> Callable[[Any], list[torch.Tensor]]:
    """Fits a line. The workers have these ``devices`` in turn."""

    def body(run: Any) -> list[torch.Tensor]:
        device = devices[run.rank % len(devices)]
        inputs = torch.randn(24, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
        weights = [
            nn.Parameter(torch.ones(3, 2, dtype=torch.float64).to(device)),
            nn.Parameter(torch.zeros(2, dtype=torch.float64).to(device)),
        ]
        optimizer, loader = run.wrap(make(weights), DataLoader(TensorDataset(inputs), batch_size=2))
        for _ in range(2):
            for (batch,) in loader:
                optimizer.zero_grad()
                ((batch.to(device) @ weights[0] + weights[1] - 3.0) ** 2).mean().backward()
                optimizer.step()
        return [weight.detach().cpu() for weight in weights]

    return body


def adam(weights: list[nn.Parameter]) -> optim.Optimizer:
    return optim.AdamW(weights, lr=0.05)
