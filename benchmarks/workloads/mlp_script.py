"""The script of ``benchmarks.commands``: ``python mlp_script.py INTERFACE WIDTH NUM_SAMPLES BATCH_SIZE``.

Trains an MLP for one epoch with AdamW. ``INTERFACE`` is ``loop``, ``launch`` or ``fit``.
"""

import sys

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import paceline


def make_job(width: int, num_samples: int) -> tuple[nn.Module, tuple[Tensor, Tensor]]:
    torch.manual_seed(0)
    hidden = (layer for _ in range(4) for layer in (nn.Linear(width, width), nn.ReLU()))
    inputs = torch.randn(num_samples, 64)
    return nn.Sequential(nn.Linear(64, width), *hidden, nn.Linear(width, 10)), (inputs, inputs[:, :10].argmax(1))


def train(rank: int, width: int, num_samples: int, batch_size: int) -> None:
    model, data = make_job(width, num_samples)
    optimizer = torch.optim.AdamW(model.parameters())
    loader = DataLoader(TensorDataset(*data), batch_size, shuffle=True)
    model, optimizer, loader = paceline.wrap(model, optimizer, loader)
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()


if __name__ == "__main__":
    width, num_samples, batch_size = map(int, sys.argv[2:])
    if sys.argv[1] == "launch":
        paceline.launch(train, (width, num_samples, batch_size))
    elif sys.argv[1] == "fit":
        paceline.fit(*make_job(width, num_samples), batch_size=batch_size)
    else:
        train(0, width, num_samples, batch_size)
