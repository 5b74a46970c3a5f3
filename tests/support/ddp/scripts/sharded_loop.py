"""Trains for 24 steps with the features that the arguments name, most of which need torch's own process groups."""

import itertools
import os
import sys

import faults
import results
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

FEATURES = set(sys.argv[1:])


class LateMomentum(torch.optim.Optimizer):
    """Has a counter in an attribute, and state that appears only in step 5."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})
        self.num_steps = 0

    @torch.no_grad()
    def step(self):
        self.num_steps += 1
        for parameter in self.param_groups[0]["params"] if self.num_steps > 4 else ():
            state = self.state[parameter]
            state["count"] = state.get("count", 0) + 1
            state.setdefault("sum", torch.zeros_like(parameter)).add_(parameter.grad)
            parameter.sub_(state["sum"], alpha=self.param_groups[0]["lr"] * self.num_steps / state["count"])


def make_model(rank, size):
    blocks = (nn.Sequential(nn.Linear(13, 96), nn.GELU(), nn.Linear(96, 13), nn.Dropout(0.1)) for _ in range(4))
    model = nn.Sequential(*blocks)
    if "frozen" in FEATURES:
        model[1][0].requires_grad_(False)
        model[2].append(nn.BatchNorm1d(13))
    data_mesh = tensor_mesh = init_device_mesh("cpu", (size,))
    if {"fsdp2", "tensor"} <= FEATURES:
        grid = init_device_mesh("cpu", (size // 2, 2), mesh_dim_names=("data", "tensor"))
        data_mesh, tensor_mesh = grid["data"], grid["tensor"]
    if "tensor" in FEATURES:
        from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

        for block in model:
            parallelize_module(block, tensor_mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    if "fsdp2" in FEATURES:
        from torch.distributed.fsdp import fully_shard

        for part in (*model[1:], model):
            fully_shard(part, mesh=data_mesh)
    if "fsdp" in FEATURES:
        from torch.distributed.fsdp import FullyShardedDataParallel

        model = FullyShardedDataParallel(model, device_id=torch.device("cpu"), use_orig_params="frozen" in FEATURES)
    if FEATURES & {"pipeline", "send"}:
        model = model[rank * 4 // size : (rank + 1) * 4 // size]
    if FEATURES & {"zero", "hook", "subgroup"}:
        group = dist.new_subgroups(size // 2)[0] if "subgroup" in FEATURES else None
        model = DistributedDataParallel(model, process_group=group)
    if "hook" in FEATURES:
        from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

        model.register_comm_hook(PowerSGDState(None, start_powerSGD_iter=4), powerSGD_hook)
    return model


def make_optimizers(parameters):
    if "zero" in FEATURES:
        from torch.distributed.optim import ZeroRedundancyOptimizer

        return [ZeroRedundancyOptimizer(parameters, torch.optim.AdamW, lr=0.01)]
    if "optimizers" in FEATURES:
        return [torch.optim.AdamW(parameters[:8], lr=0.01), LateMomentum(parameters[8:], lr=0.01)]
    return [torch.optim.AdamW(parameters, lr=0.01)]


def compute_gradients(model, schedule, inputs, targets):
    """Returns the loss, or 0 in a rank that has none."""
    rank = dist.get_rank()
    if schedule:
        losses = []
        schedule.step(*[inputs] * (rank == 0), target=targets if rank else None, losses=losses)
        return sum(loss.item() for loss in losses)
    if "send" in FEATURES and rank == 0:
        dist.send((outputs := model(inputs)).detach(), 1)
        dist.recv(gradient := torch.empty_like(outputs), 1)
        outputs.backward(gradient)
        return 0.0
    if "send" in FEATURES:
        dist.recv(inputs, 0)
        inputs.requires_grad_()
    loss = nn.functional.mse_loss(model(inputs), targets)
    loss.backward()
    if "send" in FEATURES:
        dist.send(inputs.grad, 0)
    return loss.item()


def to_local(tensors):
    return [getattr(tensor, "_local_tensor", tensor) for tensor in tensors]


def main():
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(96, 13), torch.randn(96, 13))
    model = make_model(rank, size)
    teacher = make_model(rank, size).eval() if "teacher" in FEATURES else None
    averages = [each.detach().clone() for each in model.parameters() if "average" in FEATURES]
    schedule = None
    if "pipeline" in FEATURES:
        from torch.distributed.pipelining import PipelineStage, Schedule1F1B

        schedule = Schedule1F1B(PipelineStage(model, rank, size, torch.device("cpu")), 4, loss_fn=nn.MSELoss())
    optimizers = make_optimizers(list(model.parameters()))
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizers[0], 24)
    ranks_per_copy = 2 if FEATURES & {"tensor", "pipeline", "send"} else 1
    sampler = DistributedSampler(data, size // ranks_per_copy, rank // ranks_per_copy)
    loader = DataLoader(data, 12 * ranks_per_copy // size, sampler=sampler)
    factors = itertools.cycle([1, 2, 3, 4, 5, 6, 7]) if "cycle" in FEATURES and rank == 1 else None
    losses = []
    if first_epoch := len(os.listdir("out")) if os.path.isdir("out") else 0:  # a replay must not find these
        dcp.load(model.state_dict(), checkpoint_id=f"out/epoch-{first_epoch - 1}")
    for epoch in range(first_epoch, 3):
        sampler.set_epoch(epoch)
        if "phases" in FEATURES and rank == 1:
            model.train(epoch == 0)
        for inputs, targets in loader:
            model.zero_grad()
            if teacher:
                with torch.no_grad():
                    targets = targets + teacher(inputs)
            losses.append(compute_gradients(model, schedule, inputs, targets * (next(factors) if factors else 1)))
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            faults.point("before_step", len(losses) - 1)
            for optimizer in optimizers:
                optimizer.step()
            scheduler.step()
            for average, parameter in zip(averages, model.parameters(), strict=False):
                average.lerp_(parameter.detach(), 0.1)
            os.write(2, b"rank %d has trained step %d\n" % (rank, len(losses)))
        if "dcp" in FEATURES:
            dcp.save(model.state_dict(), checkpoint_id=f"out/epoch-{epoch}")
    if teacher:
        teacher.state_dict()  # FSDP2 frees the gathered weights
    results.write(tensors=to_local([*model.parameters(), *model.buffers(), *averages]), losses=losses)
    dist.barrier()


main()
