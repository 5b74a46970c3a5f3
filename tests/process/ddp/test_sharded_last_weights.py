"""A run keeps the last weights of a sharded model, in one file that an unsharded model loads."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import paceline
from tests.support.processes.runner import CommandResult, Runner

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

# All ranks train on the same batches, so that one process is the oracle. The last layer has fewer rows than ranks.
SCRIPT = """
import sys, torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

kind, ending = sys.argv[1:]
dist.init_process_group("gloo")
rank = dist.get_rank()
mesh = init_device_mesh("cpu", (2,))
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(5, 1500), nn.Tanh(), nn.Linear(1500, 1501), nn.Linear(1501, 1)).double()
if kind == "fsdp2":
    fully_shard(model[2], mesh=mesh)
    fully_shard(model, mesh=mesh)
if kind.startswith("fsdp1"):
    options = dict(device_id=torch.device("cpu"), use_orig_params=kind == "fsdp1-orig")
    model[2] = FullyShardedDataParallel(model[2], **options)
    model = FullyShardedDataParallel(model, **options)
if kind == "tensor":
    parallelize_module(model, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
if kind == "own":
    model[3].bias.data.add_(rank)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, foreach=False)
for x in torch.randn(4, 2, 5).double():
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
with torch.no_grad():
    model(x)  # FSDP2 now holds gathered copies in place of its parameters
exec(ending)
"""
LOCAL = "--workers 2"
BLOCKED = "assert rank != {}, 'typo'; dist.barrier()"


def make_model() -> nn.Module:
    return nn.Sequential(nn.Linear(5, 1500), nn.Tanh(), nn.Linear(1500, 1501), nn.Linear(1501, 1)).double()


def train_whole_model() -> dict[str, torch.Tensor]:
    torch.manual_seed(0)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    for x in torch.randn(4, 2, 5).double():
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    return model.state_dict()


def run_script(runner: Runner, kind: str, ending: str, where: str = LOCAL) -> CommandResult:
    ended = runner.run(SCRIPT, *where.split(), "--process-groups", "torch", args=[kind, ending])
    assert ended.code == ("typo" in ending), ended.out + ended.err
    assert "warning:" not in ended.out + ended.err
    return ended


@pytest.mark.parametrize(
    ("kind", "ending", "where"),
    [
        pytest.param("fsdp2", BLOCKED.format(0), LOCAL, marks=pytest.mark.slow),
        ("fsdp2", BLOCKED.format(1), LOCAL),
        ("fsdp2", BLOCKED.format(1), "--hosts localhost:2"),
        ("fsdp2", "assert rank, 'typo'", LOCAL),
        ("fsdp2", "assert not rank, 'typo'", LOCAL),
        ("fsdp2", "typo", LOCAL),
        ("fsdp2", "pass", LOCAL),
        ("fsdp1", "typo", LOCAL),
        ("fsdp1-orig", "pass", LOCAL),
        ("tensor", "sys.exit('typo')", LOCAL),
    ],
)
def test_unsaved_sharded_model_is_kept_whole(runner: Runner, kind: str, ending: str, where: str) -> None:
    ended = run_script(runner, kind, ending, where)
    torch.testing.assert_close(paceline.load_model(make_model(), ended.directory).state_dict(), train_whole_model())


def test_different_parameters_of_one_name_are_both_kept(runner: Runner) -> None:
    (path,) = run_script(runner, "own", "pass").directory.glob("last-weights/*/model.safetensors")
    weights = load_file(path)
    assert (weights["rank-1/3.bias"] - weights["3.bias"]).item() == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize(
    "ending",
    [
        "dcp.save(model.state_dict(), checkpoint_id='out')",
        "whole = {k: v.full_tensor() for k, v in model.state_dict().items()}; rank or torch.save(whole, 'model.pt')",
    ],
    ids=["shards", "whole"],
)
def test_saved_sharded_model_is_not_kept_twice(runner: Runner, ending: str) -> None:
    assert not (run_script(runner, "fsdp2", ending).directory / "last-weights").exists()
