"""A GAN with two DDP models, two optimizers and an EMA copy: 40 iterations over a loader that repeats for ever."""

# ruff: noqa: TID251  # users' scripts call torch.save

import copy
import os

import faults
import results
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import softplus
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from tqdm import tqdm

NUM_ITERATIONS, BATCH_SIZE = 40, 8


def cycle(loader):
    while True:
        yield from loader


@torch.no_grad()
def update_ema(ema, generator):
    for average, parameter in zip(ema.parameters(), generator.parameters(), strict=True):
        average.lerp_(parameter, 0.1)


@torch.no_grad()
def evaluate(ema, points, step):
    mean = ema(torch.randn(32, 4)).mean(0)
    faults.point("evaluation", step)
    dist.all_reduce(mean)
    return (mean / dist.get_world_size() - points.mean(0)).norm().item()


def main():
    dist.init_process_group("gloo")
    faults.lift_snapshot_time_budget()  # a replay of several iterations would alter the EMA, with a warning
    rank = dist.get_rank()
    torch.set_default_dtype(torch.float64)
    torch.manual_seed(rank)
    points = torch.randn(12 * BATCH_SIZE, 2) / 2 + 1
    batches = cycle(DataLoader(points, BATCH_SIZE, shuffle=True))
    generator = DistributedDataParallel(nn.Sequential(nn.Linear(4, 12), nn.Tanh(), nn.Linear(12, 2)))
    critic = DistributedDataParallel(nn.Sequential(nn.Linear(2, 12), nn.Tanh(), nn.Dropout(0.1), nn.Linear(12, 1)))
    ema = copy.deepcopy(generator.module).requires_grad_(False)
    generator_optimizer = torch.optim.Adam(generator.parameters(), lr=0.01, betas=(0.5, 0.99))
    critic_optimizer = torch.optim.RMSprop(critic.parameters(), lr=0.005)
    os.makedirs("out", exist_ok=True)

    losses, distances = [], []
    faults.point("start", 0)
    for step in tqdm(range(NUM_ITERATIONS), disable=rank != 0):
        real = next(batches)
        with torch.no_grad():
            fake = generator(torch.randn(BATCH_SIZE, 4))
        real_scores, fake_scores = critic(torch.cat([real, fake])).chunk(2)
        critic_loss = softplus(-real_scores).mean() + softplus(fake_scores).mean()
        critic_optimizer.zero_grad()
        critic_loss.backward()
        critic_optimizer.step()

        generator_loss = softplus(-critic(generator(torch.randn(BATCH_SIZE, 4)))).mean()
        generator_optimizer.zero_grad()
        faults.point_in_backward(generator.module[0].weight, step)
        generator_loss.backward()
        faults.point("before_step", step)
        generator_optimizer.step()
        faults.point("after_step", step + 1)
        update_ema(ema, generator.module)
        losses.append([critic_loss.item(), generator_loss.item()])

        if (step + 1) % 10 == 0:
            distances.append(evaluate(ema, points, step + 1))
            if rank == 0:
                torch.save(ema.state_dict(), f"out/ema-{step + 1}.pt")
            faults.point("save", step + 1)

    faults.point("end", NUM_ITERATIONS)
    models = nn.ModuleDict({"generator": generator.module, "critic": critic.module})
    counters = {"losses": len(losses), "evaluations": len(distances)}
    results.write(models, counters=counters, ema=ema.state_dict(), losses=losses, distances=distances)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
