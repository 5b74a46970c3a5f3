"""Trains a model with a memory bank of as many rows as the argument says, of which each rank writes its own.

With many rows, the gathered features, the outputs and the moving average are large too.
"""

import sys

import faults
import results
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

NUM_ROWS = int(sys.argv[1])
WIDTH = NUM_ROWS // 10


class BankedLinear(nn.Linear):
    """The ranks' counts have the same sum. ``late`` is the same on all ranks until step 10."""

    def __init__(self):
        super().__init__(4, WIDTH)
        self.register_buffer("bank", torch.zeros(NUM_ROWS, 4))
        self.register_buffer("counts", torch.zeros(NUM_ROWS, dtype=torch.int64))
        self.register_buffer("late", torch.zeros(4))

    def forward(self, inputs, row, step):
        outputs = super().forward(inputs + self.bank.sum(0) / self.counts[::2].sum().add(1))
        self.bank[row] = inputs[0]
        self.counts[row] += 1
        if step >= 10:
            self.late += inputs[0]
        return outputs


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.set_default_dtype(torch.float64)
torch.manual_seed(rank)
model = DistributedDataParallel(BankedLinear())
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
average = model.module.weight.detach().clone()
for step in range(1, 71):
    inputs = torch.randn(8, 4)
    optimizer.zero_grad()
    outputs = model(inputs, (2 * step + rank) % NUM_ROWS, step)
    features = [torch.empty_like(outputs) for _ in range(2)]
    dist.all_gather(features, outputs.detach())
    (outputs - inputs[:, :1] - 0.1 * features[1 - rank]).square().sum(1).mean().backward()
    optimizer.step()
    average.lerp_(model.module.weight.detach(), 0.1)
    faults.point("after_step", step)
results.write(model.module, average=average)
dist.destroy_process_group()
