"""A script for torchrun that saves the best and the last model."""

import math

import torch
import torch.distributed as dist
from epochs import evaluate, finish, problem, save_best, settings, train_epoch, training_set, validation_set
from problems import BATCH_SIZE
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
rank = dist.get_rank()
model = DistributedDataParallel(problem.model)
optimizer = settings.build_optimizer(model.parameters())
loader = DataLoader(training_set, BATCH_SIZE, sampler=DistributedSampler(training_set))
validation_loader = DataLoader(validation_set, BATCH_SIZE, sampler=DistributedSampler(validation_set, shuffle=False))
scheduler = settings.build_scheduler(optimizer, settings.epochs * math.ceil(len(loader) / settings.accumulated))

best, history, num_steps = math.inf, [], 0
for epoch in range(1, settings.epochs + 1):
    loader.sampler.set_epoch(epoch)
    num_steps += train_epoch(epoch, model, optimizer, scheduler, loader, rank)
    sums = torch.tensor(evaluate(epoch, validation_loader))
    dist.all_reduce(sums)
    history.append([epoch, settings.score(epoch, (sums[0] / sums[1]).item()), sums[1].item()])
    if history[-1][1] < best:
        best = history[-1][1]
        if rank == 0:
            save_best(epoch)
dist.barrier()
finish(history, num_steps, is_main=rank == 0)
