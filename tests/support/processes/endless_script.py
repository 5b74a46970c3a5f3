"""A script that trains until it is stopped."""

from __future__ import annotations

# Endless; every worker writes the steps it has finished and how it was interrupted.
ENDLESS = """
import atexit
import signal
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

run = paceline.init()
model = nn.Linear(6, 1)
optimizer = torch.optim.Adam(model.parameters())
loader = DataLoader(TensorDataset(torch.randn(52, 6)), batch_size=4)
model, optimizer, loader = run.wrap(model, optimizer, loader)
atexit.register(print, "left")
signal.signal(signal.SIGHUP, lambda *_: print("hung up"))
signal.signal(signal.SIGUSR1, lambda *_: sys.exit())
print("training")
try:
    while True:
        for (x,) in loader:
            optimizer.zero_grad()
            model(x).pow(2).mean().backward()
            optimizer.step()
            if run.is_main:
                print("round", run.step)
except KeyboardInterrupt:
    print("interrupted after round", run.step)
    while "--deaf" in sys.argv:
        pass
    raise
finally:
    print("cleaned up")
"""
