"""Trains the model of task.py as a script for torchrun, and records the samples of each step."""

import probes
import task
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

args = task.parse_arguments()
dist.init_process_group("gloo")
rank = dist.get_rank()
model = task.Model(args.width, is_frozen=args.frozen)
with torch.no_grad():  # DDP replaces these weights by rank 0's
    for parameter in model.parameters():
        parameter.add_(rank)
parallel_model = DistributedDataParallel(model, find_unused_parameters=True)
optimizer = task.make_optimizer(model, args.optimizer)
data = torch.arange(args.samples)
sampler = DistributedSampler(data)
loader = DataLoader(data, task.BATCH_SIZE, sampler=sampler)
step, copy, norms = 0, None, []
for epoch in range(1, args.epochs + 1):
    sampler.set_epoch(epoch)
    for batch_index, samples in enumerate(loader):
        task.cause_faults(args, epoch, batch_index, rank)
        task.compute_gradients(parallel_model, samples, epoch)
        if args.reads_gradients:
            task.rescale_gradients(model, epoch)
        optimizer.step()
        if args.reads_gradients:
            norms.append(task.measure_gradient(model))
        step += 1
        task.record_step(args.shared, model, rank=rank, epoch=epoch, step=step, samples=samples.tolist())
        if (epoch, batch_index) == (3, 1):
            task.record_paths(args.shared, rank, probes.find_paths(model))
    if epoch == task.COPIED_EPOCH:
        copy = task.copy_weights(model)
result = {"weights": model.state_dict(), "copy": copy, "norms": norms}
torch.save(result, f"{args.shared}/result-{rank}.pt")  # noqa: TID251
dist.destroy_process_group()
