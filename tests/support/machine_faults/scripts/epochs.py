"""The parts of a training that both scripts share: the setup, an epoch, an evaluation, and the saved files."""

import json
import sys
import time

import torch
from notes import checksum, compute_for, note
from problems import BATCH_SIZE, Regression
from settings import BATCH_S, NUM_EVALUATED, NUM_SAMPLES, WIDTH, Settings
from torch.utils.data import TensorDataset

note("start")
torch.set_num_threads(1)
settings = Settings(**json.loads(sys.argv[2]))
problem = Regression(WIDTH, NUM_SAMPLES + NUM_EVALUATED)
training_set = TensorDataset(*problem.dataset[:NUM_SAMPLES])
validation_set = TensorDataset(*problem.dataset[NUM_SAMPLES:])


def train_epoch(epoch, model, optimizer, scheduler, loader, rank):
    """Returns the number of steps."""
    model.train()
    num_steps = 0
    for number, batch in enumerate(loader, 1):
        loss = problem.compute_loss(model, batch)
        compute_for(BATCH_S * len(batch[0]) / BATCH_SIZE)
        (loss / settings.accumulated).backward()
        note("batch", epoch=epoch, epochs_done=epoch - 1 + number / len(loader), samples=batch[0].tolist())
        if number % settings.accumulated == 0 or number == len(loader):
            note("before", weights=checksum(model.parameters()), rate=optimizer.param_groups[0]["lr"], rank=rank)
            optimizer.step()
            note("after", weights=checksum(model.parameters()))
            optimizer.zero_grad()
            scheduler.step()
            num_steps += 1
    return num_steps


@torch.no_grad()
def evaluate(epoch, loader):
    """Returns the sum of this worker's losses, and its number of samples."""
    note("evaluation", epoch=epoch)
    problem.model.eval()
    total = count = 0
    for batch in loader:
        total += problem.compute_loss(problem.model, batch).item() * len(batch[0])
        count += len(batch[0])
        compute_for(BATCH_S / 4)
    return total, count


def save_best(epoch):
    while True:
        try:
            return torch.save({"epoch": epoch, "model": problem.model.state_dict()}, "best.pt")  # noqa: TID251
        except (OSError, RuntimeError):  # the disk is full
            time.sleep(1)


def finish(history, num_steps, *, is_main):
    if is_main:
        torch.save(problem.model.state_dict(), "last.pt")  # noqa: TID251
        if settings.reloads_best:
            print("best epoch:", torch.load("best.pt", weights_only=True)["epoch"])  # noqa: TID251
    note("end", weights=checksum(problem.model.parameters()), num_steps=num_steps, history=history, is_main=is_main)
