"""A classifier trained with DDP: 4 epochs of 12 steps. It continues from its own snapshot if there is one."""

# ruff: noqa: TID251  # users' scripts call torch.save

import argparse
import json
import os
import time
from contextlib import nullcontext

import faults
import results
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

NUM_EPOCHS, STEPS_PER_EPOCH, BATCH_SIZE = 4, 12, 8
SNAPSHOT = "out/snapshot.pt"


def make_datasets(num_samples):
    inputs = torch.randn(num_samples + 96, 10)
    labels = (inputs @ torch.randn(10, 3) + torch.randn(len(inputs), 3)).argmax(1)
    train_set = TensorDataset(inputs[96:], labels[96:])
    validation_set = TensorDataset(inputs[:48], labels[:48])
    # Its labels are wrong, so that its loss rises and the best model is not the last.
    holdout_set = TensorDataset(inputs[48:96], (labels[48:96] + 1) % 3)
    return train_set, validation_set, holdout_set


def make_output_directory():
    names = [f"out/run-{time.time_ns()}-{os.urandom(4).hex()}" if dist.get_rank() == 0 else None]
    dist.broadcast_object_list(names, src=0)
    os.makedirs(names[0], exist_ok=True)
    return names[0]


def train_epoch(model, loader, optimizer, scheduler, step, accumulate):
    """Returns the number of finished steps, and the mean loss of all ranks."""
    model.train()
    running_loss = 0.0
    for index, (inputs, labels) in enumerate(loader):
        should_step = (index + 1) % accumulate == 0
        with nullcontext() if should_step else model.no_sync():
            loss = nn.functional.cross_entropy(model(inputs), labels)
            if should_step:
                faults.point_in_backward(model.module[0].weight, step)
            (loss / accumulate).backward()
        running_loss += loss.item()
        if should_step:
            nn.utils.clip_grad_norm_(model.parameters(), 0.7)
            faults.point("before_step", step)
            optimizer.step()
            step += 1
            faults.point("after_step", step)
            scheduler.step()
            optimizer.zero_grad()
    totals = torch.tensor([running_loss, len(loader)])
    dist.all_reduce(totals)
    return step, (totals[0] / totals[1]).item()


@torch.no_grad()
def evaluate_on_all_ranks(model, loader, step):
    model.eval()
    losses = []
    for inputs, labels in loader:
        loss = nn.functional.cross_entropy(model(inputs), labels, reduction="none")
        gathered = [torch.empty_like(loss) for _ in range(dist.get_world_size())]
        dist.all_gather(gathered, loss)
        losses += gathered
        faults.point("evaluation", step)
    return torch.cat(losses).mean().item()


@torch.no_grad()
def evaluate_alone(module, dataset, step):
    total = 0.0
    for inputs, labels in DataLoader(dataset, 16):
        total += nn.functional.cross_entropy(module(inputs), labels, reduction="sum").item()
        faults.point("evaluation_alone", step)
    return total / len(dataset)


def main(args):
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.set_default_dtype(torch.float64)
    torch.manual_seed(0)
    num_samples = STEPS_PER_EPOCH * BATCH_SIZE * args.accumulate * dist.get_world_size()
    train_set, validation_set, holdout_set = make_datasets(num_samples)
    sampler = DistributedSampler(train_set, seed=1)
    loader = DataLoader(train_set, BATCH_SIZE, sampler=sampler, num_workers=args.num_workers)
    validation_loader = DataLoader(validation_set, 8, sampler=DistributedSampler(validation_set, shuffle=False))

    torch.manual_seed(1 + rank)  # DDP gives all ranks the weights of rank 0
    # No bias before batch norm: its gradient would be rounding errors, which Adam enlarges.
    module = nn.Sequential(
        nn.Linear(10, 16, bias=False), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.2), nn.Linear(16, 3)
    )
    optimizer = torch.optim.AdamW(module.parameters(), lr=0.02)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.25)
    stateful = {"model": module, "optimizer": optimizer, "scheduler": scheduler, "plateau": plateau}
    first_epoch, step, best, history = 0, 0, None, []
    if os.path.exists(SNAPSHOT):
        snapshot = torch.load(SNAPSHOT)
        for name, part in stateful.items():
            part.load_state_dict(snapshot[name])
        first_epoch, step, best = snapshot["epoch"] + 1, snapshot["step"], snapshot["best"]
    model = DistributedDataParallel(module)
    directory = make_output_directory()

    faults.point("start", step)
    for epoch in range(first_epoch, NUM_EPOCHS):
        sampler.set_epoch(epoch)
        step, train_loss = train_epoch(model, loader, optimizer, scheduler, step, args.accumulate)
        validation_loss = evaluate_on_all_ranks(model, validation_loader, step)
        plateau.step(validation_loss)
        lr = optimizer.param_groups[0]["lr"]
        history.append({"epoch": epoch, "step": step, "train": train_loss, "validation": validation_loss, "lr": lr})
        if rank == 0:
            holdout_loss = evaluate_alone(model.module, holdout_set, step)
            if best is None or holdout_loss < best:
                best = holdout_loss
                torch.save(model.module.state_dict(), f"{directory}/best.pt")
            with open(f"{directory}/log.jsonl", "a") as log:
                print(json.dumps(history[-1] | {"holdout": holdout_loss}), file=log)
            snapshot = {name: part.state_dict() for name, part in stateful.items()}
            torch.save(snapshot | {"epoch": epoch, "step": step, "best": best}, f"{SNAPSHOT}.tmp")
        faults.point("save", step)
        if rank == 0:
            os.replace(f"{SNAPSHOT}.tmp", SNAPSHOT)
        dist.barrier()

    faults.point("end", step)
    with open(f"{directory}/rank-{rank}.txt", "w") as file:
        file.write("finished")
    counters = {"step": step, "epochs": len(history), "scheduler": scheduler.last_epoch, "plateau": plateau.last_epoch}
    results.write(module, counters=counters, history=history, best=best)
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--accumulate", type=int, default=1)
    parser.add_argument("--num-workers", type=int, default=0)
    main(parser.parse_args())
