"""Trains an MLP of 24 equal layers with fused AdamW, for ``benchmarks.memory``. Its activations take almost no memory.

    large_mlp.py SCRIPT WIDTH STEPS GLOBAL_BATCH

SCRIPT is ``wrap``, or a script for torchrun: ``ddp``, ``view``, ``zero`` or ``fsdp2``.
"""

import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


def train(
    script: str,
    width: int,
    num_steps: int,
    global_batch: int,
    *,
    after_backward: Callable[[nn.Module], None] = lambda model: None,
) -> None:
    if script == "wrap":
        import paceline

        run = paceline.init()
    else:
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    data = TensorDataset(*torch.randn(2, num_steps * global_batch, width))
    model: nn.Module = nn.Sequential(*(nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(24)))
    if script == "wrap":
        loader = DataLoader(data, global_batch // run.num_workers)
        model, optimizer, loader = run.wrap(model, _make_optimizer(script, model), loader)
    else:
        loader = DataLoader(data, global_batch // dist.get_world_size(), sampler=DistributedSampler(data))
        model = _distribute(script, model)
        optimizer = _make_optimizer(script, model)
    step_ends_s = []
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.MSELoss()(model(inputs), targets).backward()
        after_backward(model)
        optimizer.step()
        step_ends_s.append(time.monotonic())
    Path(f"steps-{run.rank if script == 'wrap' else dist.get_rank()}.json").write_text(str(step_ends_s))
    if script != "wrap":
        dist.destroy_process_group()


def _distribute(script: str, model: nn.Module) -> nn.Module:
    if script != "fsdp2":
        return DistributedDataParallel(model, gradient_as_bucket_view=script == "view")
    from torch.distributed.fsdp import fully_shard

    for module in (*model.children(), model):
        fully_shard(module)
    return model


def _make_optimizer(script: str, model: nn.Module) -> Any:
    if script != "zero":
        return torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)
    from torch.distributed.optim import ZeroRedundancyOptimizer

    return ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=1e-5, fused=True)


if __name__ == "__main__":
    train(sys.argv[1], *map(int, sys.argv[2:]))
