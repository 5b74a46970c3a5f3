"""Twelve steps with the optimizer that the first argument names. With ``master``, all ranks read the same batches, so
that averaging does not round."""

import sys

import faults
import results
import torch
import torch.distributed as dist
from torch import nn


class Flagged(torch.optim.SGD):
    """Halves the weights once, in its first step."""

    def step(self):
        for group in self.param_groups:
            for parameter in group["params"] if group["is_ready"] is None else ():
                parameter.data.mul_(0.5)
            group["is_ready"] = True
        super().step()


class Gathering(torch.optim.SGD):
    def step(self):
        super().step()
        for parameter in self.param_groups[0]["params"]:
            dist.all_gather([parameter.data] * dist.get_world_size(), parameter.data.clone())


class Stacked(torch.optim.SGD):
    """Keeps one momentum for the whole group, under its first parameter."""

    def step(self):
        (group,) = self.param_groups
        gradient = nn.utils.parameters_to_vector(parameter.grad for parameter in group["params"])
        momentum = self.state[group["params"][0]].setdefault("momentum", torch.zeros_like(gradient))
        updates = momentum.lerp_(gradient, 0.5).split([parameter.numel() for parameter in group["params"]])
        for parameter, update in zip(group["params"], updates, strict=True):
            parameter.data -= group["lr"] * update.view_as(parameter)


class Windowed(torch.optim.SGD):
    """Keeps a list of gradients for each parameter, and counts its steps in an attribute."""

    num_steps = 0

    def step(self):
        self.num_steps += 1
        for parameter in self.param_groups[0]["params"]:
            window = self.state[parameter].setdefault("window", [])
            window[:] = [*window[-2:], parameter.grad.clone()]
            parameter.data -= self.param_groups[0]["lr"] * sum(window) / self.num_steps


kind = sys.argv[1]
has_masters = kind.startswith("master")
dtype = torch.bfloat16 if has_masters else torch.float64
dist.init_process_group("gloo")
torch.manual_seed(0)
module = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1)).to(dtype)
model = nn.parallel.DistributedDataParallel(module, find_unused_parameters=kind == "unfreeze")
module[0].requires_grad_(kind != "unfreeze")
torch.manual_seed(0 if kind == "master" else dist.get_rank())
trained = list(model.parameters())
if has_masters:
    trained = [parameter.detach().float().requires_grad_() for parameter in trained]
classes = {"flag": Flagged, "collective": Gathering, "stacked": Stacked, "windowed": Windowed}
optimizer_class = classes.get(kind, torch.optim.SGD)
optimizer = optimizer_class([{"params": trained, "is_ready": None}], lr=0.125, momentum=0.5)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)


def backward(inputs):
    model(inputs).square().mean().backward()


def update():
    if kind in ("compiled_all", "unfreeze"):
        nn.utils.clip_grad_norm_(trained, 0.1)
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()


if kind == "compiled_method":
    update = torch.compile(optimizer.step, backend="eager")
elif kind.startswith("compiled"):
    update = torch.compile(update, backend="eager")
if kind == "compiled_all":
    backward = torch.compile(backward, backend="eager")

for step in range(12):
    if step == 3:
        module.requires_grad_(True)
    model.zero_grad()
    backward(torch.randn(8, 4, dtype=dtype))
    if has_masters:
        for master, parameter in zip(trained, model.parameters(), strict=True):
            # A plain read in the source would make every kind average its gradients in backward.
            master.grad = getattr(parameter, "grad").float()  # noqa: B009
    faults.point("before_step", step)
    update()
    if has_masters:
        for master, parameter in zip(trained, model.parameters(), strict=True):
            parameter.data.copy_(master.data)

if kind == "master_barrier":
    dist.barrier()
results.write(module, flag=repr(optimizer.param_groups[0]["is_ready"]))
dist.destroy_process_group()
