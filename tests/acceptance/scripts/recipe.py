"""A script for one process, with the README's two lines. It saves its history, its best model and its predictions."""

import sys
import time
from pathlib import Path

import numpy as np
import recording
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import paceline

EPOCHS = 12
results = Path(sys.argv[1])
results.mkdir()
sample_s = float(sys.argv[2])  # stands for the computing of a large model

torch.set_num_threads(1)
torch.manual_seed(0)
centres, y = torch.randn(10, 4, 20), torch.randint(10, (3000,))
x = centres[y, torch.randint(4, (3000,))] + 0.9 * torch.randn(3000, 20)
train_loader = DataLoader(TensorDataset(torch.arange(1000), x[:1000], y[:1000]), batch_size=32)
val_loader = DataLoader(TensorDataset(x[1000:], y[1000:]), batch_size=300, shuffle=True)
model = nn.Sequential(nn.Linear(20, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.005, epochs=EPOCHS, steps_per_epoch=len(train_loader))
model, optimizer, train_loader = paceline.wrap(model, optimizer, train_loader)

best = float("inf")
for epoch in range(EPOCHS):
    model.train()
    for samples, inputs, targets in train_loader:
        optimizer.zero_grad()
        cross_entropy(model(inputs), targets).backward()
        if sample_s:
            is_held = (Path.home() / "hold").exists()
            time.sleep(len(inputs) * sample_s * (10 if is_held else 1))
            recording.record_batch(epoch, scheduler.last_epoch, 0, samples)
        optimizer.step()
        scheduler.step()
    model.eval()
    with torch.no_grad():
        losses = [cross_entropy(model(inputs), targets, reduction="sum").item() for inputs, targets in val_loader]
    loss = sum(losses) / len(val_loader.dataset)
    with (results / "history.txt").open("a") as file:
        print(loss, scheduler.get_last_lr()[0], file=file)
    if loss < best:
        best = loss
        torch.save(model.state_dict(), results / "best.pt")  # noqa: TID251

model.load_state_dict(torch.load(results / "best.pt"))  # noqa: TID251
with torch.no_grad():
    np.savetxt(results / "predictions.txt", model(x[1000:]).softmax(1).numpy())
np.savetxt(results / "targets.txt", y[1000:].numpy())
