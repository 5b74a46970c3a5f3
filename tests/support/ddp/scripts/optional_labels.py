"""Looks for as many absent label files as the argument says, and then for its own checkpoint to continue from."""

import os
import sys

import faults
import results
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
torch.set_default_dtype(torch.float64)
torch.manual_seed(dist.get_rank())
data = torch.randn(6, 8, 4)
num_labels = sum(os.path.exists(f"labels/{index}.txt") for index in range(int(sys.argv[1])))
model = DistributedDataParallel(nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
first_epoch, num_steps = 0, 0
if os.path.exists("last.pt"):
    saved = torch.load("last.pt")  # noqa: TID251  # the script's own file
    model.load_state_dict(saved["model"])
    first_epoch = saved["epoch"] + 1
for epoch in range(first_epoch, 5):
    for inputs in data:
        optimizer.zero_grad()
        (model(inputs) - inputs[:, :1]).square().mean().backward()
        optimizer.step()
        num_steps += 1
        faults.point("after_step", num_steps)
    if dist.get_rank() == 0:
        torch.save({"model": model.state_dict(), "epoch": epoch}, "last.pt")  # noqa: TID251
results.write(model.module, counters={"labels": num_labels, "first_epoch": first_epoch, "steps": num_steps})
dist.destroy_process_group()
