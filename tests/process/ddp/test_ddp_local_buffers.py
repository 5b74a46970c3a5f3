"""With local steps, the ranks of an unchanged script have the same buffers whenever they have the same weights."""

from __future__ import annotations

import json
import shutil
from typing import Any

import pytest

from tests.support.ddp.commands import SCRIPTS, assert_finished
from tests.support.processes.runner import CommandResult, Runner

# An epoch has 10 steps. The script evaluates with autograd on.
SCRIPT = """
import json, sys
import torch, torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
import faults

class Shift(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(4))

    def forward(self, inputs):
        if self.training:
            self.mean.lerp_(inputs.detach().mean(0), 0.1)
        return inputs - self.mean

dist.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(80, 4)
module = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), Shift(), nn.Linear(4, 1))
model = nn.parallel.DistributedDataParallel(module, broadcast_buffers=sys.argv[1] == "True")
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
loader = DataLoader(data, 4, sampler=DistributedSampler(data))

def record(name):
    sums = [sum(tensor.sum().item() for tensor in tensors) for tensors in (module.parameters(), module.buffers())]
    with open(f"{name}-{dist.get_rank()}.json", "w") as file:
        json.dump(sums, file)

step = 0
for epoch in range(3):
    model.train()
    for batch in loader:
        optimizer.zero_grad()
        loss = model(batch).square().mean()
        loss.backward()
        faults.point("before_step", step)
        optimizer.step()
        step += 1
        faults.point("after_step", step)
        dist.all_reduce(loss.detach())
        record(f"step{step}")
    faults.point("evaluation", step)
    model.eval()
    model(data)
    record(f"epoch{epoch}")
"""


def run_script(runner: Runner, *options: str, faults: str = "", broadcasts: bool = True) -> CommandResult:
    shutil.copy(SCRIPTS / "faults.py", runner.cwd)
    ended = runner.start_run(SCRIPT, "--workers=2", *options, args=[str(broadcasts)], FAULTS=faults).end()
    assert_finished(ended, faults)
    return ended


def read_sums(runner: Runner, name: str) -> list[Any]:
    """Returns the sums of each rank's weights and buffers."""
    return [json.loads((runner.cwd / f"{name}-{rank}.json").read_text()) for rank in (0, 1)]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(("pace", "step_names"), [("local:4", ["step4", "step28"]), ("overlap:5", [])])
def test_buffers_agree_whenever_weights_do(pace: str, step_names: list[str], runner: Runner) -> None:
    ended = run_script(runner, "--pace", pace)
    for name in ["epoch0", "epoch1", "epoch2", *step_names]:
        first, second = read_sums(runner, name)
        assert first == second, name
    assert ended.summary["samples"] == 3 * 80


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    "faults",
    ["1:before_step:15,0:after_step:24", "1:evaluation:10,1:after_step:20", "0:evaluation:20", "0:after_step:15"],
)
@pytest.mark.parametrize("pace", ["overlap:5", "local:4", "overlap:4", "local:5"])
def test_buffers_agree_after_kills(pace: str, faults: str, runner: Runner) -> None:
    run_script(runner, "--pace", pace, faults=faults)
    first, second = read_sums(runner, "epoch2")
    assert first == second


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("pace", ["local:4", "overlap:5"])
def test_buffers_stay_apart_without_broadcast_buffers(pace: str, runner: Runner) -> None:
    run_script(runner, "--pace", pace, broadcasts=False)
    first, second = read_sums(runner, "epoch2")
    assert first[0] == second[0]
    assert first[1] != second[1]
