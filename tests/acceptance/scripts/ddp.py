"""A script for torchrun with ``DistributedDataParallel``."""

import sys

import problems
import recording
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
problem = problems.Regression(*map(int, sys.argv[1:]))
model = DistributedDataParallel(problem.model)
optimizer = torch.optim.AdamW(model.parameters(), lr=problem.learning_rate)
sampler = DistributedSampler(problem.dataset)
loader = DataLoader(problem.dataset, problems.BATCH_SIZE, sampler=sampler)

for epoch in range(problems.EPOCHS):
    sampler.set_epoch(epoch)
    for step, batch in enumerate(loader, start=epoch * len(loader)):
        loss = problem.compute_loss(model, batch)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        recording.record_batch(epoch, step, dist.get_rank(), batch[0])
        recording.wait_like_large_model(step, problems.EPOCHS * len(loader))
    print(f"epoch {epoch + 1} is done")
recording.record_weights(dist.get_rank(), model.module)
dist.destroy_process_group()
