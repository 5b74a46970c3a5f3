"""Fabric with its defaults, a logger, torchmetrics and checkpoints: 32 steps, 8 an epoch."""

import os

import faults
import lightning
import results
import tiny_data
import torch
import torchmetrics
from lightning.fabric.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader

faults.watch_backward()
torch.set_default_dtype(torch.float64)
num_devices = int(os.environ.get("WORLD_SIZE", "1"))
fabric = lightning.Fabric(devices=num_devices, precision="64-true", loggers=CSVLogger("out"))
fabric.launch()
fabric.seed_everything(0)
module = nn.Sequential(nn.Linear(10, 16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 3))
model, optimizer = fabric.setup(module, torch.optim.AdamW(module.parameters(), 0.03))
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 4)
train_loader, validation_loader = fabric.setup_dataloaders(
    DataLoader(tiny_data.points(64 * num_devices, seed=0), batch_size=8, shuffle=True),
    DataLoader(tiny_data.points(32, seed=1), batch_size=8),
)
accuracy = torchmetrics.Accuracy(task="multiclass", num_classes=3)
step = 0
for epoch in range(4):
    model.train()
    for inputs, labels in train_loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), labels)
        fabric.backward(loss)
        fabric.clip_gradients(model, optimizer, max_norm=1.0)
        optimizer.step()
        step += 1
        fabric.log("loss", loss, step)
    scheduler.step()
    model.eval()
    with torch.no_grad():
        for inputs, labels in validation_loader:
            accuracy(model(inputs), labels)
    fabric.log("accuracy", accuracy.compute(), step)
    accuracy.reset()
    fabric.save(f"out/epoch-{epoch}.pt", {"model": model, "optimizer": optimizer, "step": step})
fabric.logger.finalize("success")
results.write(module, counters={"step": step})
