"""Trains a model whose buffer changes through ``.data``, as a VQ-VAE's codebook does. It reads settings.json."""

import json
import os

import faults
import results
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel


class Centered(nn.Linear):
    def __init__(self):
        super().__init__(4, 1)
        self.register_buffer("center", torch.zeros(4))
        self.register_buffer("mask", torch.tensor([1.0, 1.0, 0.0, 1.0]))

    def forward(self, inputs):
        outputs = super().forward((inputs - self.center) * self.mask)
        self.center.data.lerp_(inputs.mean(0), 0.3)
        return outputs


dist.init_process_group("gloo")
torch.set_default_dtype(torch.float64)
torch.manual_seed(dist.get_rank())
settings = None
if os.path.exists("settings.json"):
    with open("settings.json") as file:
        settings = json.load(file)
model = DistributedDataParallel(Centered())
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
for step in range(1, 81):
    inputs = torch.randn(8, 4) + dist.get_rank()
    optimizer.zero_grad()
    (model(inputs) - inputs[:, :1]).square().mean().backward()
    optimizer.step()
    faults.point("after_step", step)
    if step % 10 == 0:
        model.state_dict()  # a snapshot follows
results.write(model.module, settings=settings)
dist.destroy_process_group()
