"""A script that trains a click model with each optimizer, and compares it with ``nn.Embedding(sparse=True)``, which
worker 0 trains alone on the batches of all workers. Prints the largest difference for each."""

import json
import sys

import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

import paceline

IDS, SAMPLES, BATCH = 60, 150, 8  # the last batches are shorter
run = paceline.init()
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
EVERY = torch.cat([torch.tensor([0, -1, -(2**63)]), paceline.ids([f"user {n}" for n in range(IDS - 3)])])
PLACES, WANTED = torch.randint(IDS, (SAMPLES, 6)), torch.randn(SAMPLES)


class Clicks(nn.Module):
    def __init__(self, users, films):
        super().__init__()
        torch.manual_seed(1)
        self.users, self.films, self.top = users, films, nn.Linear(12, 1)

    def forward(self, ids):
        friends = self.users(ids[:, 1]) * self.users(ids[:, 0])  # two lookups of one table
        return self.top(torch.cat([friends, self.users(ids[:, 0]), self.films(ids[:, 2:])], 1)).squeeze(1)


def optimizers_of(model, name):
    tables = [model.users.weight, model.films.weight]
    if name == "SparseAdam":  # has no dense parameter
        return [optim.SparseAdam(tables, lr=0.05), optim.Adam(model.top.parameters(), lr=0.05)]
    kind = paceline.RowAdagrad if name == "RowAdagrad" else getattr(optim, name)
    return [kind([{"params": tables, "lr": 0.2}, {"params": model.top.parameters()}], lr=0.05)]


def train(model, optimizers, loader, *, clips, every=1):
    schedule = optim.lr_scheduler.ExponentialLR(optimizers[0], 0.5)
    for _ in range(2):
        for number, (ids, wanted) in enumerate(loader, 1):
            nn.functional.mse_loss(model(ids), wanted).backward()
            if number % every:
                continue
            if clips:
                clip(model)
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
            with torch.no_grad():
                model(ids[:2] + 1 if ids.max() > IDS else ids[:2])  # an evaluation makes no rows
        schedule.step()


def clip(model):
    if isinstance(model.users, paceline.Embedding):
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        return
    gradients = [one.grad.to_dense() for one in model.parameters()]  # torch cannot clip sparse gradients
    factor = min(0.3 / (nn.utils.get_total_norm(gradients).item() + 1e-6), 1.0)
    for one in model.parameters():
        one.grad *= factor


def difference(name, *, clips=False, every=1):
    samples = SAMPLES if every == 1 else SAMPLES - SAMPLES % (every * BATCH * run.num_workers)
    model = Clicks(paceline.Embedding(4, scale=1.0), paceline.EmbeddingBag(4, scale=1.0))
    if name == "AdamW":  # torch's has no sparse gradients: compares with paceline's table in one process
        plain = Clicks(paceline.Embedding(4, scale=1.0), paceline.EmbeddingBag(4, scale=1.0))
        plain.load_state_dict(model.state_dict())
        theirs = EVERY
    else:
        with torch.no_grad():
            users = nn.Embedding.from_pretrained(model.users(EVERY), freeze=False, sparse=True)
            films = nn.EmbeddingBag.from_pretrained(model.films(EVERY[:, None]), freeze=False, sparse=True)
        plain, theirs = Clicks(users, films), torch.arange(IDS)
    loader = DataLoader(TensorDataset(EVERY[PLACES][:samples], WANTED[:samples]), BATCH)
    model, *optimizers, loader = run.wrap(model, *optimizers_of(model, name), loader)
    train(model, optimizers, loader, clips=clips, every=every)
    whole = DataLoader(TensorDataset(theirs[PLACES][:samples], WANTED[:samples]), BATCH * run.num_workers)
    train(plain, optimizers_of(plain, name), whole, clips=clips, every=every)
    with torch.no_grad():
        assert len(model.users.state_dict()["ids"]) == len(PLACES[:samples, :2].unique())
        pairs = (model.users(EVERY), plain.users(theirs)), (model(EVERY[PLACES]), plain(theirs[PLACES]))
        return max((one - other).abs().max().item() for one, other in pairs)


found = {name: difference(name) for name in ("SGD", "Adagrad", "SparseAdam", "RowAdagrad", "AdamW")}
found |= {f"{name}, clipped": difference(name, clips=True) for name in ("SGD", "SparseAdam")}
found |= {"accumulated": difference("Adagrad", every=2), "both": difference("SGD", every=2, clips=True)}
if run.is_main:
    with open(sys.argv[1], "w") as file:
        json.dump(found, file)
