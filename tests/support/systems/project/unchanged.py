"""A script for torchrun."""

import net
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
data = net.load_data()
model = net.build()
replica = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
sampler = DistributedSampler(data)
for epoch in range(4):
    sampler.set_epoch(epoch)
    for inputs, targets in DataLoader(data, 16, sampler=sampler):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(replica(inputs), targets).backward()
        optimizer.step()
    if (epoch, dist.get_rank()) == (1, 1):
        net.die_once()
net.report(model)
dist.destroy_process_group()
