"""Libraries agree on a run in which torch reports a CUDA GPU. Nothing computes on that GPU."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

# Rank 1 asks for NCCL, as Lightning does on a machine with a GPU.
MIXED_RANKS = """
import os, torch
from unittest import mock
from lightning.fabric.utilities.distributed import _sync_ddp

rank = int(os.environ["RANK"])
with mock.patch("torch.cuda.is_available", lambda: rank == 1):
    torch.distributed.init_process_group("nccl" if rank else "gloo")
print("mean", _sync_ddp(torch.tensor(float(rank)), reduce_op="mean").item(), torch.distributed.get_backend())
"""
CHOSEN_DEVICE = """
import sys, lightning, torch

torch.cuda.device_count = torch.accelerator.device_count = lambda: int(sys.argv[1])
torch.cuda.is_available = torch.accelerator.is_available = lambda: True
for strategy in (lightning.Trainer(logger=False).strategy, lightning.Fabric().strategy):
    print("chosen", strategy.root_device, strategy.distributed_sampler_kwargs["num_replicas"])
"""
THREE_DEVICES = """
import lightning

print("ranks", lightning.Trainer(accelerator="cpu", devices=3, logger=False).world_size)
"""

pytest.importorskip("lightning")


@pytest.mark.slow
def test_ranks_with_and_without_gpu_see_one_backend(runner: Runner) -> None:
    ended = runner.run(MIXED_RANKS)
    assert all("mean 0.5 gloo" in ended.log(rank) for rank in (0, 1)), ended.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_gpus", "indices"),
    [(1, [0, 0]), *(pytest.param(*case, marks=pytest.mark.long) for case in [(2, [0, 1, 0]), (2, [0, 1])])],
)
def test_lightning_ranks_share_gpus(runner: Runner, num_gpus: int, indices: list[int]) -> None:
    ended = runner.run(CHOSEN_DEVICE, "--workers", str(len(indices)), args=[str(num_gpus)])
    for rank, index in enumerate(indices):
        assert ended.log(rank).count(f"chosen cuda:{index} {len(indices)}") == 2, ended.err


@pytest.mark.long
def test_lightning_devices_replace_default_number_of_workers(runner: Runner) -> None:
    assert "ranks 3" in runner.run(THREE_DEVICES).log(2)
