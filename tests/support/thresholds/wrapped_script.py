"""Trains the model of task.py with ``run.wrap``, and records the samples of each step."""

import probes
import task
import torch
from torch.utils.data import DataLoader

import paceline

args = task.parse_arguments()
run = paceline.init()
model = task.Model(args.width, is_frozen=args.frozen)
optimizer = task.make_optimizer(model, args.optimizer)
sampler = task.RepeatingSampler(args.samples, args.draws) if args.draws else None
loader = DataLoader(torch.arange(args.samples), task.BATCH_SIZE, shuffle=sampler is None, sampler=sampler)
model, optimizer, loader = run.wrap(model, optimizer, loader)
copy = None
for epoch in range(1, args.epochs + 1):
    for batch_index, samples in enumerate(loader):
        task.cause_faults(args, epoch, batch_index, run.rank)
        task.compute_gradients(model, samples, epoch)
        task.rescale_gradients(model, epoch)
        optimizer.step()
        task.record_step(args.shared, model, rank=run.rank, epoch=epoch, step=run.step, samples=samples.tolist())
        if (epoch, batch_index) == (3, 1):
            task.record_paths(args.shared, run.rank, probes.find_paths(model))
    if epoch == task.COPIED_EPOCH:
        copy = task.copy_weights(model)
summed = run.sum(torch.arange(task.count_summed_values(args.width)) * (run.rank + 1))
result = {"weights": model.state_dict(), "copy": copy, "sum": summed}
torch.save(result, f"{args.shared}/result-{run.rank}.pt")  # noqa: TID251
