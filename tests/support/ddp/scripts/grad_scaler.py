"""Trains with a GradScaler. The gradients of rank 1 overflow in two batches, whose steps all ranks must skip."""

import faults
import results
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = DistributedDataParallel(torch.nn.Linear(4, 1, dtype=torch.float64))
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
scaler = torch.amp.GradScaler("cpu", init_scale=1024, growth_interval=4)
scales = []
for step in range(24):
    inputs = torch.randn(8, 4, dtype=torch.float64)
    loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
    if dist.get_rank() == 1 and step in (5, 14):
        loss = loss * 1e306  # finite, until it is scaled
    optimizer.zero_grad()
    scaler.scale(loss).backward()
    scaler.unscale_(optimizer)
    torch.nn.utils.clip_grad_norm_(model.parameters(), 2.0)
    scaler.step(optimizer)
    scaler.update()
    scales.append(scaler.get_scale())
    faults.point("after_step", step + 1)
results.write(model.module, scales=scales)
dist.destroy_process_group()
