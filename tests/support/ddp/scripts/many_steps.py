"""Trains for 600 tiny steps. Each process appends a byte to forwards-RANK-PID for each call of the model."""

import os
import sys

import faults
import results
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

NUM_STEPS = 600


def count_forward():
    descriptor = os.open(f"forwards-{dist.get_rank()}-{os.getpid()}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.write(descriptor, b".")
    os.close(descriptor)


def main(num_epochs):
    dist.init_process_group("gloo")
    torch.set_default_dtype(torch.float64)
    torch.manual_seed(0)
    points = torch.randn(NUM_STEPS // num_epochs * dist.get_world_size(), 3)
    sampler = DistributedSampler(points)
    loader = DataLoader(points, sampler=sampler)
    model = DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    step = 0
    for epoch in range(num_epochs):
        sampler.set_epoch(epoch)
        for batch in loader:
            count_forward()  # here and not in the model: a replay that skips only the model still grows with the run
            loss = (model(batch[:, :2]) - batch[:, 2:]).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            step += 1
            faults.point("after_step", step)
            if step % 100 == 0:
                model.state_dict()  # a snapshot follows a save; timed ones may not come in so short a run
    results.write(model.module, counters={"step": step})
    dist.destroy_process_group()


if __name__ == "__main__":
    main(int(sys.argv[1]))
