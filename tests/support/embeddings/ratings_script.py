"""A user's script with two embeddings. Its arguments turn on features, such as ``clips``; see the uses of ``FEATURES``.

Prints a sum of its predictions, which is the same with two workers as alone."""

import json
import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

FEATURES, SAMPLES, BATCH = set(sys.argv[1:]), 203, 16
run = paceline.init()
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
users, films, targets = torch.randint(60, (SAMPLES,)) * 10**12, torch.randint(40, (SAMPLES,)), torch.randn(SAMPLES)
buffers = [torch.zeros(BATCH, dtype=one.dtype) for one in (users, films, targets)]
if "nan" in FEATURES:
    targets[50] = torch.nan


class Ratings(nn.Module):
    def __init__(self):
        super().__init__()
        self.users, self.films = paceline.Embedding(4, scale=0.5), paceline.Embedding(4, scale=0.5)
        self.top = nn.Identity() if "only-rows" in FEATURES else nn.Linear(4, 1)

    def forward(self, users, films):
        return self.top(self.users(users) * self.films(films)).sum(1)


def collate_into_buffers(samples):
    columns = zip(buffers, zip(*samples, strict=True), strict=True)
    return [torch.stack(column, out=buffer[: len(samples)]) for buffer, column in columns]


model = Ratings()
if "pretrained" in FEATURES:
    model.films.load_rows(torch.arange(30), torch.randn(30, 4))
model.films.requires_grad_("frozen" not in FEATURES)
trainable = [one for one in model.parameters() if one.requires_grad]
optimizer = torch.optim.SGD(trainable, lr=1e3) if "diverges" in FEATURES else torch.optim.Adagrad(trainable, lr=0.1)
collate = collate_into_buffers if "buffers" in FEATURES else None
loader = run.wrap(DataLoader(TensorDataset(users, films, targets), BATCH // run.num_workers, collate_fn=collate))
model, optimizer = run.wrap(model, optimizer)
if "loads-state" in FEATURES:
    optimizer.load_state_dict(optimizer.state_dict())
for _ in range(0 if "untrained" in FEATURES else 100 if "stops" in FEATURES else 2):
    for *ids, ratings in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(*ids), ratings).backward()
        if "three-norms" in FEATURES:
            nn.utils.clip_grad_norm_(model.top.parameters(), 0.05)
            model.users.weight.grad *= 3
            nn.utils.clip_grad_norm_(model.users.parameters(), 0.02)
        if FEATURES & {"clips", "three-norms"}:
            nn.utils.clip_grad_norm_(model.parameters(), 0.03)
        optimizer.step()
        if "stops" in FEATURES and run.step == 3 and run.is_main and not Path("stopped").exists():
            Path("stopped").touch()
            os.kill(json.loads((run.directory / "run.json").read_text())["processes"][0]["pid"], signal.SIGINT)
if run.is_main and "exports" in FEATURES:
    paceline.export_model(model, "ratings.safetensors")
if run.is_main:
    print(f"result: {model(users, films).abs().sum().item():.9f}")
