"""A script that leaves some of its objects out of ``run.wrap``."""

from __future__ import annotations

SCRIPT = """
import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
frozen = torch.nn.Linear(2, 1).requires_grad_(False)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = DataLoader(TensorDataset(torch.randn(48, 2)), batch_size=2)
run = paceline.init()
wraps = sys.argv[1].split(",")
model, frozen = run.wrap(model, frozen)
if "optimizer" in wraps:
    optimizer = run.wrap(optimizer)
if "loader" in wraps:
    batches = run.wrap(loader)
if "unread" in wraps:
    batches, _ = loader, run.wrap(loader)
if "rank" in wraps:
    batches = [batch for number, batch in enumerate(loader) if number % run.num_workers == run.rank]
if "all" in wraps:
    batches = loader
if "evaluation" in wraps:
    model(batches.dataset[0][0]).sum().backward()
    optimizer.step()
    with torch.no_grad():
        right = sum(model(batch).sum() for (batch,) in run.wrap(loader))
for (batch,) in batches:
    loss = model(batch).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
"""
