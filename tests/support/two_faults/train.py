"""The script of a job with two faults. It reads ``job.json``, and each worker writes ``result-RANK.json``.

The parameter ``marks`` has some slots for each sample and epoch. A batch's gradient is not zero in one random slot, so
the slots that have changed count how often a sample was trained on. The gradient also marks one more slot if the
worker's learning rate is wrong, and another if its scheduler's count belongs to another epoch.
"""

import hashlib
import json
import os
from pathlib import Path

import injector
import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR, LambdaLR, LinearLR
from torch.utils.data import DataLoader

import paceline

JOB = json.loads(Path("job.json").read_text())
SCHEDULE, STEPS = JOB["schedule"], JOB["steps"]
ACCUMULATED, REMAINDER = JOB["accumulated"], JOB["remainder"]
HAS_LOCAL_STEPS = JOB["pace"].startswith(("local", "overlap", "async:"))
NUM_SLOTS = 30
WRONG_RATE, WRONG_COUNT = NUM_SLOTS, NUM_SLOTS + 1
RATE, BATCH_FACTOR, EPOCH_FACTOR = 0.01, 0.97, 0.8
LAST_FACTOR = 0.1  # at a rate of 0, a batch would leave no mark


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Dropout(0.2), nn.Linear(16, 8))
        self.marks = nn.Parameter(torch.zeros(JOB["samples"], JOB["epochs"], NUM_SLOTS + 2))

    def forward(self, batch):
        return nn.functional.mse_loss(self.layers(INPUTS[batch]), INPUTS[batch])


def count_steps(scheduler):
    return None if scheduler is None else scheduler.last_epoch


def count_calls(epochs, length):
    """Returns how often one process would step, with ``length`` batches in each epoch."""
    if REMAINDER == "global_counter":
        return epochs * length // ACCUMULATED
    return epochs * (length // ACCUMULATED if REMAINDER == "no_step" else -(-length // ACCUMULATED))


def read_schedule_length():
    return getattr(batch_scheduler, "total_iters", total)


def is_rate_right(epoch):
    expected = RATE * BATCH_FACTOR ** (count_steps(batch_scheduler) or 0)
    expected *= 1 if SCHEDULE == "batch" else EPOCH_FACTOR**epoch
    if SCHEDULE.startswith("sized"):
        expected = RATE * (1 - (1 - LAST_FACTOR) * min(batch_scheduler.last_epoch / read_schedule_length(), 1))
    return all(abs(group["lr"] / expected - 1) < 1e-9 for group in optimizer.param_groups)


def choose_slots(epoch):
    slots = [int.from_bytes(os.urandom(4)) % NUM_SLOTS] + [WRONG_RATE] * (not is_rate_right(epoch))
    # With local steps, a worker can only estimate the others' progress, and may reach the epoch's last count early.
    # With accumulation, batches may follow the epoch's last step.
    counts = range(count_calls(epoch, STEPS), count_calls(epoch + 1, STEPS) + (HAS_LOCAL_STEPS or ACCUMULATED > 1))
    if batch_scheduler is not None and batch_scheduler.last_epoch not in counts:
        slots.append(WRONG_COUNT)
    return slots


def is_step_due(number, num_batches):
    is_last = REMAINDER == "step_at_last_batch" and number == len(loader)
    return is_last or (num_batches if REMAINDER == "global_counter" else number) % ACCUMULATED == 0


def take_step(epoch):
    optimizer.step()
    injector.reach(run, epoch, "after_step")
    optimizer.zero_grad()
    if batch_scheduler is not None:
        batch_scheduler.step()


run = paceline.init()
torch.manual_seed(0)
INPUTS = torch.randn(JOB["samples"], 8)
model = Model()
# Without momentum, a slot changes only by its own gradient.
groups = [{"params": model.layers.parameters()}, {"params": [model.marks], "betas": (0.0, 0.999)}]
optimizer = torch.optim.Adam(groups, lr=RATE)
loader = DataLoader(range(JOB["samples"]), JOB["batch_size"], shuffle=True, drop_last=JOB["shards"] == "drop_last")
validation = DataLoader(range(JOB["samples"]), 8)
model, optimizer, loader, validation = run.wrap(model, optimizer, loader, validation)
total = count_calls(JOB["epochs"], len(loader)) if JOB["reads_length"] else None
batch_scheduler = epoch_scheduler = None
if SCHEDULE == "batch":
    batch_scheduler = LambdaLR(optimizer, lambda step: BATCH_FACTOR**step)
if SCHEDULE == "sized_lambda":
    batch_scheduler = LambdaLR(optimizer, lambda step: 1 - (1 - LAST_FACTOR) * min(step / total, 1))
if SCHEDULE == "sized_argument":
    batch_scheduler = LinearLR(optimizer, 1.0, LAST_FACTOR, total)
if SCHEDULE == "both":
    batch_scheduler = ExponentialLR(optimizer, BATCH_FACTOR)
if SCHEDULE in ("epoch", "both"):
    epoch_scheduler = ExponentialLR(optimizer, EPOCH_FACTOR)
if JOB["is_wrapped"]:
    run.wrap(*filter(None, (batch_scheduler, epoch_scheduler)))

injector.announce_start(run)
num_batches = 0
for epoch in range(JOB["epochs"]):
    model.train()
    if SCHEDULE == "set_by_hand":
        for group in optimizer.param_groups:
            group["lr"] = RATE * EPOCH_FACTOR**epoch
    for number, batch in enumerate(loader, 1):
        injector.reach(run, epoch, "before_step")
        if SCHEDULE == "counted_by_hand":
            optimizer.param_groups[0]["lr"] = RATE * max(1 - num_batches / (JOB["epochs"] * len(loader)), 0)
        marks = (model.marks - model.marks.detach())[batch, epoch][:, choose_slots(epoch)]
        (model(batch) + marks.mean()).backward()
        num_batches += 1
        if is_step_due(number, num_batches):
            take_step(epoch)
        injector.reach(run, epoch, "after_scheduler")
    if REMAINDER == "step_after_loop" and number % ACCUMULATED:
        injector.reach(run, epoch, "before_leftover_step")
        take_step(epoch)
    injector.reach(run, epoch, "after_loop")
    if JOB["evaluates"]:
        model.eval()
        with torch.no_grad():
            run.sum(sum(model(batch).item() for batch in validation))
    if epoch_scheduler is not None:
        epoch_scheduler.step()
    if SCHEDULE == "scaled_by_hand":
        for group in optimizer.param_groups:
            group["lr"] *= EPOCH_FACTOR
    injector.reach(run, epoch, "after_epoch")

if REMAINDER == "step_after_loop":
    run.sum(0)  # a worker without that step gets its result here
weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.layers.parameters())
result = {
    "weights": hashlib.sha256(weights).hexdigest()[:12],
    "counts": model.marks[..., :NUM_SLOTS].count_nonzero(2).T.tolist(),
    "at_wrong_rate": model.marks[..., WRONG_RATE].count_nonzero(0).tolist(),
    "at_wrong_count": model.marks[..., WRONG_COUNT].count_nonzero(0).tolist(),
    "batch_steps": count_steps(batch_scheduler),
    "undisturbed_steps": count_calls(JOB["epochs"], STEPS),
    "schedule_length": read_schedule_length(),
    "epoch_steps": count_steps(epoch_scheduler),
    "rate": optimizer.param_groups[0]["lr"],
    "is_rate_right": is_rate_right(JOB["epochs"] - (SCHEDULE == "set_by_hand")),
}
Path(f"result-{run.rank}.json").write_text(json.dumps(result))
