"""Starts its ranks by ``mp.spawn``, and changes files before and after that: 3 epochs of 12 steps."""

import argparse
import json
import os
import shutil
import tempfile
from pathlib import Path

import faults
import results
import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
step = 0


def train(rank, args, dataset):
    global step
    os.environ["RANK"] = str(rank)
    dist.init_process_group("gloo", f"file://{os.environ['STORE']}", rank=rank, world_size=args.nprocs)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(10, 16), nn.Dropout(0.2), nn.Linear(16, 1)))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
    loader = DataLoader(dataset, 8, sampler=DistributedSampler(dataset))
    for epoch in range(3):
        loader.sampler.set_epoch(epoch)
        for inputs, targets in loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            faults.point("before_step", step)
            optimizer.step()
            step += 1
        with (args.out / f"log-{rank}.jsonl").open("a") as log:
            print(step, file=log)
    results.write(model, counters={"step": step})
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--nprocs", type=int, default=2)
    parser.add_argument("--out", type=Path, default=Path("out"))
    args = parser.parse_args()
    shutil.rmtree(args.out, ignore_errors=True)
    args.out.mkdir()
    inputs = torch.randn(96 * args.nprocs, 10)
    with tempfile.TemporaryDirectory() as directory:
        os.environ["STORE"] = f"{directory}/store"
        mp.spawn(train, (args, TensorDataset(inputs, inputs.sum(1, keepdim=True))), args.nprocs)
    os.environ["RANK"] = "0"
    faults.point("after_spawn", 0)
    with (args.out / "end.jsonl").open("a") as log:
        print(json.dumps([len([*args.out.glob("log-*")]), step, torch.rand(1).item()]), file=log)
