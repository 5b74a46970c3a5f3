"""A small click model with embeddings, trained in this process."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

import paceline

IDS = torch.cat([torch.tensor([0, -1, -(2**63), 2**63 - 1]), torch.arange(1, 200) * 0x1234_5678_9ABC_DE])
TRAINED_IDS = IDS[:151]  # the others never occur


class ClickModel(nn.Module):
    def __init__(self, width: int = 3) -> None:
        super().__init__()
        self.users = paceline.Embedding(width, padding_idx=-1)
        self.films = paceline.EmbeddingBag(2, mode="max", admit=3, dtype=torch.float16)
        self.same_users = self.users
        self.top = nn.Sequential(nn.BatchNorm1d(width + 2), nn.Linear(width + 2, 1))
        self.register_buffer("unsaved", torch.zeros(1), persistent=False)

    def forward(self, ids: Tensor) -> Tensor:
        scores: Tensor = self.top(torch.cat([self.same_users(ids), self.films(ids[:, None]).float()], 1))
        return scores


def train_click_model(module: Any, steps: int = 6) -> Any:
    optimizer, generator = torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.5), torch.Generator().manual_seed(0)
    for _ in range(steps):
        ids = TRAINED_IDS[torch.randint(len(TRAINED_IDS), (60,), generator=generator)]
        optimizer.zero_grad()
        (module(ids.view(-1, 2) if isinstance(module, paceline.EmbeddingBag) else ids) - 1).square().mean().backward()
        optimizer.step()
    return module.eval()
