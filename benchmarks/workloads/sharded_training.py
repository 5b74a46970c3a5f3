"""Trains the GPT of ``jobs.py`` on two ranks, in the ways that need torch's own process groups."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.workloads.jobs import find_job, halves

SHARDED_KINDS = ("fsdp2", "fsdp", "zero", "tensor", "pipeline", "subgroup", "send", "hook")
_JOB = find_job("gpt-4")


def train_sharded(kind: str, after_step: Callable[[], None]) -> None:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    dist.init_process_group("gloo")
    model = _distribute(kind, _JOB.model())
    optimizer = _JOB.optimizer(model, False)
    if kind == "zero":
        optimizer = ZeroRedundancyOptimizer(model.parameters(), type(optimizer), lr=optimizer.defaults["lr"])
    (inputs,), targets = _JOB.batches(0)[0]
    compute_gradients = _make_passes(kind, model, inputs, targets)
    while True:
        optimizer.zero_grad()
        compute_gradients()
        optimizer.step()
        after_step()


def _distribute(kind: str, model: Any) -> Any:
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    mesh = init_device_mesh("cpu", (2,))
    match kind:
        case "fsdp2":
            for part in (*model.blocks, model):
                fully_shard(part, mesh=mesh)
        case "fsdp":
            model = FullyShardedDataParallel(model, device_id=torch.device("cpu"))
        case "tensor":
            for block in model.blocks:
                parallelize_module(block.mlp, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
        case "pipeline" | "send":
            model = halves(model)[dist.get_rank()]
        case "subgroup":
            groups = [dist.new_group([rank]) for rank in range(2)]
            model = DistributedDataParallel(model, process_group=groups[dist.get_rank()])
        case _:
            model = DistributedDataParallel(model)
    if kind == "hook":
        model.register_comm_hook(None, allreduce_hook)
    return model


def _make_passes(kind: str, model: nn.Module, inputs: Tensor, targets: Tensor) -> Callable[[], object]:
    """Returns a function that runs a step's forward and backward passes."""
    rank = dist.get_rank()
    compute_loss: Any = _JOB.loss

    def send_activations() -> None:
        dist.send((outputs := model(inputs)).detach(), 1)
        dist.recv(gradient := torch.empty_like(outputs), 1)
        outputs.backward(gradient)

    def receive_activations() -> None:
        dist.recv(activations := torch.empty(len(targets), len(next(model.parameters()))), 0)
        compute_loss(model(activations.requires_grad_()), targets).backward()
        assert activations.grad is not None
        dist.send(activations.grad, 0)

    if kind == "send":
        return receive_activations if rank else send_activations
    if kind == "pipeline":
        from torch.distributed.pipelining import PipelineStage, Schedule1F1B

        schedule = Schedule1F1B(PipelineStage(model, rank, 2, torch.device("cpu")), 4, loss_fn=compute_loss)
        return lambda: schedule.step(target=targets) if rank else schedule.step(inputs)
    return lambda: compute_loss(model(inputs), targets).backward()
