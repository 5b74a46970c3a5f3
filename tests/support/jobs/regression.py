"""A small regression in float64, to compare workers with one process."""

from __future__ import annotations

import torch
from torch import nn
from torch.utils.data import TensorDataset


def make_model(dtype: torch.dtype = torch.float64, seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(5, 33), nn.Tanh(), nn.Linear(33, 3)).to(dtype)


def make_data(samples: int, dtype: torch.dtype = torch.float64) -> TensorDataset:
    generator = torch.Generator().manual_seed(7)
    x = torch.randn(samples, 5, generator=generator, dtype=dtype)
    return TensorDataset(x, torch.sin(x[:, :3]) + 0.1)


def loss_of(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return (model(x) - y).pow(2).mean()


def assert_close(actual: list[torch.Tensor], expected: list[torch.Tensor], tolerance: float) -> None:
    for a, b in zip(actual, expected, strict=True):
        torch.testing.assert_close(a, b, rtol=tolerance, atol=tolerance)
