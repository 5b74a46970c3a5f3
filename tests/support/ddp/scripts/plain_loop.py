"""A classifier for one process, without any library for distributed training: 4 epochs of 12 steps."""

# ruff: noqa: TID251  # users' scripts call torch.save

import copy
import json
import os
import shutil

import faults
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

shutil.rmtree("out", ignore_errors=True)
os.mkdir("out")
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
inputs = torch.randn(144, 10)
labels = (inputs @ torch.randn(10, 3)).argmax(1)
loader = DataLoader(TensorDataset(inputs[48:], labels[48:]), 8, shuffle=True)
model = nn.Sequential(nn.Linear(10, 16, bias=False), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.2), nn.Linear(16, 3))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)
step = 0
for epoch in range(4):
    model.train()
    total, correct = 0.0, 0
    for batch, targets in loader:
        optimizer.zero_grad()
        outputs = model(batch)
        loss = nn.functional.cross_entropy(outputs, targets)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.7)
        faults.point("before_step", step)
        optimizer.step()
        step += 1
        total += loss.item()
        correct += (outputs.argmax(1) == targets).sum().item()
    scheduler.step()
    model.eval()
    with torch.no_grad():
        validation = nn.functional.cross_entropy(copy.deepcopy(model)(inputs[:48]), labels[:48]).item()
    faults.point("evaluation", step)
    with open("out/log.jsonl", "a") as log:
        print(json.dumps({"epoch": epoch, "loss": total, "correct": correct, "validation": validation}), file=log)
torch.save(model.state_dict(), "out/model.pt")
