"""Learns handwritten digits (scikit-learn's `load_digits`) as one client of a federation, or alone from all of them.

    paceline export flower --clients 5 examples/federated/digits.py

Each client has most of some digits and few or none of others, as hospitals or shops differ. `PARTITION` says which
client this is. compare.py, beside this file, measures what that costs.
"""

import os

import numpy as np
import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import paceline


def read() -> tuple[tuple[Tensor, Tensor], tuple[Tensor, Tensor]]:
    """Returns images float32[n, 64] with labels int64[n]: 1,500 to train on, and 297 to test."""
    digits = load_digits()
    order = np.random.default_rng(0).permutation(len(digits.target))
    images, labels = torch.tensor(digits.data[order] / 16, dtype=torch.float32), torch.tensor(digits.target[order])
    return (images[:1500], labels[:1500]), (images[1500:], labels[1500:])


def owners(labels: Tensor, clients: int) -> Tensor:
    """Returns which client has each image. Random shares, another set for each digit, divide it among the clients."""
    random = np.random.default_rng(1)
    shares = random.dirichlet([0.3] * clients, size=10)
    return torch.tensor([random.choice(clients, p=shares[label]) for label in labels.tolist()])


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def main() -> None:
    (images, labels), _ = read()
    if "PARTITION" in os.environ:
        is_local = owners(labels, int(os.environ["PARTITIONS"])) == int(os.environ["PARTITION"])
        images, labels = images[is_local], labels[is_local]
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = DataLoader(TensorDataset(images, labels), batch_size=16, shuffle=True)

    run = paceline.init()
    model, optimizer, loader = run.wrap(model, optimizer, loader)
    while not run.finished:  # paceline ends training after the round's epochs
        for x, y in loader:
            loss = F.cross_entropy(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            run.log(loss=loss)


if __name__ == "__main__":
    main()
