"""A recommender: which rating a user gives an item, from a table of factors of each and a small perceptron over both.

    paceline run --workers 2 --pace async examples/ratings.py      # alone: python examples/ratings.py

A batch looks up a few rows of two tables, so their gradients are sparse: only these rows travel, and SparseAdam steps
them; the perceptron has Adam. The ratings are made up from a seed, of planted factors of rank 4, means and noise, or
read from a MovieLens 100K file with --data (user, item, rating and timestamp, tabs between; a header is skipped). The
error on the 10 % held out ends near 0.60, against 0.88 of each item's mean; on MovieLens near 0.93, against 1.03.
"""

import argparse
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import paceline


class Recommender(nn.Module):
    """From user and item int64[n, 2] to ratings float32[n]."""

    def __init__(self, users: int, items: int, mean: float, width: int = 16) -> None:
        super().__init__()
        self.users = nn.Embedding.from_pretrained(0.1 * torch.randn(users, width), freeze=False, sparse=True)
        self.items = nn.Embedding.from_pretrained(0.1 * torch.randn(items, width), freeze=False, sparse=True)
        self.top = nn.Sequential(nn.Linear(2 * width, 32), nn.ReLU(), nn.Linear(32, 1))
        self.mean = mean

    def forward(self, ids: Tensor) -> tuple[Tensor, Tensor]:
        user, item = self.users(ids[:, 0]), self.items(ids[:, 1])
        size = user.pow(2).sum(1) + item.pow(2).sum(1)  # to keep factors small: weight decay would touch all rows
        return self.mean + (user * item).sum(1) + self.top(torch.cat([user, item], 1))[:, 0], size


def read(path: Path) -> tuple[Tensor, Tensor]:
    rows = [line.split("\t") for line in path.read_text().splitlines() if line[0].isdigit()]  # not the header
    columns = [torch.tensor([int(row[column]) for row in rows]).unique(return_inverse=True)[1] for column in (0, 1)]
    return torch.stack(columns, 1), torch.tensor([float(row[2]) for row in rows])


def make_up(users: int, items: int, count: int) -> tuple[Tensor, Tensor]:
    ids = torch.stack([torch.randint(users, (count,)), (items * torch.rand(count) ** 2).long()], 1)
    u, v = 0.6 * torch.randn(users, 4), 0.6 * torch.randn(items, 4)
    means = 0.3 * torch.randn(users)[ids[:, 0]] + 0.5 * torch.randn(items)[ids[:, 1]]
    ratings = 3.5 + means + (u[ids[:, 0]] * v[ids[:, 1]]).sum(1) + 0.5 * torch.randn(count)
    return ids, (2 * ratings).round().clamp(1, 10) / 2


parser = argparse.ArgumentParser()
parser.add_argument("--data", type=Path, metavar="PATH", help="a MovieLens 100K file; default: made-up ratings")
parser.add_argument("--epochs", type=int, default=8)
args = parser.parse_args()

torch.manual_seed(0)
ids, ratings = read(args.data) if args.data else make_up(1000, 2000, 100_000)
held_out, train = torch.randperm(len(ids)).tensor_split([len(ids) // 10])
users, items = (int(ids[:, column].max()) + 1 for column in (0, 1))
model = Recommender(users, items, ratings[train].mean().item())
sparse = torch.optim.SparseAdam([model.users.weight, model.items.weight], lr=3e-3)
dense = torch.optim.Adam(model.top.parameters(), lr=1e-3)
loader = DataLoader(TensorDataset(ids[train], ratings[train]), batch_size=128, shuffle=True)

model, sparse, dense, loader = paceline.wrap(model, sparse, dense, loader)

for epoch in range(1, args.epochs + 1):
    for batch, targets in loader:
        predicted, size = model(batch)
        loss = F.mse_loss(predicted, targets)
        model.zero_grad()
        (loss + 0.06 * size.mean()).backward()
        sparse.step()
        dense.step()
    with torch.no_grad():
        error = F.mse_loss(model(ids[held_out])[0], ratings[held_out]).sqrt()
    print(f"epoch {epoch}: held-out RMSE {error:.4f}", flush=True)

total = torch.zeros(items).index_add(0, ids[train, 1], ratings[train] - model.mean)
means = model.mean + total / torch.bincount(ids[train, 1], minlength=items).clamp(min=1)
print(f"each item's mean: RMSE {F.mse_loss(means[ids[held_out, 1]], ratings[held_out]).sqrt():.4f}")
