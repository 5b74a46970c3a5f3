"""Twelve iterations that shrink the weights of two models outside ``optimizer.step()``.

The first argument: ``one`` optimizer; two, with the edits after ``both`` steps or after ``each``; or the first model
takes two steps in each iteration, like a ``critic``.
"""

import os
import sys

import faults
import results
import torch
import torch.distributed as dist
from torch import nn


def backward():
    model(torch.randn(8, 4, dtype=torch.float64)).square().mean().backward()


@torch.no_grad()
def shrink(layer):
    layer.weight.mul_(0.9)


kind = sys.argv[1]
dist.init_process_group("gloo")
torch.manual_seed(0)
layers = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 1)).double()
model = nn.parallel.DistributedDataParallel(layers)
torch.manual_seed(dist.get_rank())
parts = [layers] if kind == "one" else layers
optimizers = [torch.optim.SGD(part.parameters(), lr=0.05, momentum=0.5) for part in parts]

for step in range(12):
    if kind in ("one", "both"):
        model.zero_grad()
        backward()
        faults.point("before_step", step)
        for optimizer in optimizers:
            optimizer.step()
        for layer in layers:
            shrink(layer)
    else:
        for index in (0, 0, 1) if kind == "critic" else (0, 1):
            model.zero_grad()
            backward()
            faults.point("before_step", step)
            optimizers[index].step()
            shrink(layers[index])
    assert step != 6 or "FAIL" not in os.environ

results.write(layers)
dist.destroy_process_group()
