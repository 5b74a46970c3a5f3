"""A regression without a DataLoader, in top-level code: 30 steps with AdamW, then 18 with a new SGD."""

# ruff: noqa: TID251  # users' scripts call torch.save

import math
import os

import faults
import results
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

PHASE_ENDS, EVALUATION_INTERVAL = (30, 48), 8

dist.init_process_group("gloo")
rank = int(os.environ["RANK"])
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
inputs = torch.randn(500, 6)
targets = torch.sin(inputs @ torch.randn(6, 1) / 2)
torch.manual_seed(100 + rank)
model = DistributedDataParallel(nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Dropout(0.1), nn.Linear(16, 1)))
os.makedirs("out", exist_ok=True)


def draw_batch():
    indices = torch.randint(len(inputs), (16,))
    return inputs[indices], targets[indices]


@torch.no_grad()
def estimate_loss(step):
    model.eval()
    losses = []
    for _ in range(3):
        x, y = draw_batch()
        losses.append(nn.functional.mse_loss(model.module(x), y).item())
        faults.point("evaluation", step)
    model.train()
    return sum(losses) / len(losses)


step, best, evaluations, losses = 0, math.inf, [], []
faults.point("start", step)
x, y = draw_batch()
for phase, phase_end in enumerate(PHASE_ENDS):
    if phase == 0:
        optimizer = torch.optim.AdamW(model.parameters())
    else:
        optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    while True:
        for group in optimizer.param_groups:
            group["lr"] = 0.03 * min((step + 1) / 5, 1) * (1 + math.cos(step / 20)) / 2
        if step % EVALUATION_INTERVAL == 0 and rank == 0:
            evaluations.append([step, estimate_loss(step)])
            if evaluations[-1][1] < best:
                best = evaluations[-1][1]
                torch.save({"model": model.module.state_dict(), "step": step}, "out/best.pt")
            faults.point("save", step)
        loss = nn.functional.mse_loss(model(x), y)
        x, y = draw_batch()  # fetched one step ahead
        faults.point_in_backward(model.module[0].weight, step)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        faults.point("before_step", step)
        optimizer.step()
        step += 1
        faults.point("after_step", step)
        optimizer.zero_grad(set_to_none=True)
        losses.append(loss.item())
        if step == phase_end:
            break

faults.point("end", step)
counters = {"step": step, "evaluations": len(evaluations), "losses": len(losses)}
results.write(model.module, counters=counters, evaluations=evaluations, losses=losses, best=best)
dist.destroy_process_group()
