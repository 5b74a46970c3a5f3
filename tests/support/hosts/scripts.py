"""Scripts for runs on several hosts: one that trains, one that counts samples, and one that never ends."""

from __future__ import annotations

import json

from tests.support.processes.runner import CommandResult

# A step of two workers is one of a plain loop on their two batches, or on one that is twice as large.
TRAIN_SCRIPT = """
import json
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

torch.set_default_dtype(torch.float64)
run = paceline.init()
torch.manual_seed(1)
inputs = torch.randn(60, 8)
wanted = inputs @ torch.randn(8, 1)
model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)
loader = DataLoader(TensorDataset(inputs, wanted), batch_size=8 // run.num_workers)
model, optimizer, schedule, loader = run.wrap(model, optimizer, schedule, loader)
for epoch in range(3):
    for given, target in loader:
        optimizer.zero_grad()
        loss = ((model(given) - target) ** 2).mean()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
if run.is_main:
    with open(sys.argv[1], "w") as file:
        json.dump([p.detach().flatten().tolist() for p in model.parameters()], file)
"""

# Writes how often each sample was counted. With a second argument worker 1 dies in its third step of epoch 1, or does
# nothing any more, or has killed the process of the coordinator that guards it; once.
COUNT_SCRIPT = """
import json
import os
import shutil
import signal
import sys
import threading

from counting import job, mark

import paceline

samples, epochs = 64, 3
run = paceline.init()
counts, optimizer, loader = job(samples, shuffle=True)
optimizer, loader = run.wrap(optimizer, loader)
for epoch in range(epochs):
    steps = 0
    for (numbers,) in loader:
        mark(counts, numbers)
        if len(sys.argv) > 1 and run.rank == 1 and (epoch, steps) == (1, 2) and not os.path.exists("died"):
            open("died", "w").close()
            if sys.argv[1] == "guard":
                processes = json.loads((run.directory / "run.json").read_text())["processes"]
                os.kill(next(p["pid"] for p in processes if (p["role"], p["rank"]) == ("worker", 1)), signal.SIGKILL)
            if sys.argv[1] in ("hang", "guard"):
                threading.Event().wait()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.step()
        run.log(steps=steps)
        steps += 1
if run.is_main:
    with open("counts.json", "w") as file:
        json.dump(counts.detach().tolist(), file)
"""

ENDLESS_TRAIN_SCRIPT = """
import torch
import paceline

run = paceline.init()
weight = torch.nn.Parameter(torch.zeros(4))
optimizer = run.wrap(torch.optim.SGD([weight], lr=0.1))
for step in range(10**9):
    weight.grad = torch.ones(4)
    optimizer.step()
    if step == 3 and run.rank == 0:
        print("it trains", flush=True)
"""


def counts(ended: CommandResult) -> list[float]:
    return list(json.loads((ended.cwd / "counts.json").read_text()))
