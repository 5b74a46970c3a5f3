"""A script that prints while it trains."""

from __future__ import annotations

TRAIN = """
import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

run = paceline.init()
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = DataLoader(TensorDataset(torch.ones(40, 3)), batch_size=2)
model, optimizer, loader = run.wrap(model, optimizer, loader)
for (x,) in loader:
    optimizer.zero_grad()
    model(x).mean().backward()
    optimizer.step()
    print("a step", flush=True)
"""
