"""A frozen base that each worker builds is in memory once, also after a replacement and a resume."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file

from tests.support.processes.runner import Runner

SCRIPT = """
import os, pathlib, torch

def describe_base():
    mappings = pathlib.Path("/proc/self/smaps").read_text().split("paceline-frozen")
    inodes = sorted(text.split()[-2] for text in mappings[:-1])
    copied_kb = sum(int(text.split("Anonymous:")[1].split()[0]) for text in mappings[1:])
    return f"{{len(inodes)}} {{copied_kb}} {{inodes}}"

torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(32))).requires_grad_(False)
model.append(torch.nn.Linear(512, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
{wrap}
for step, inputs in enumerate(loader):
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    pathlib.Path(f"base-{{rank}}").write_text(describe_base())
    optimizer.step()
    if (rank, step) == (0, 2) and not os.system("mkdir killed"):
        os.kill(os.getpid(), 9)
"""
WRAP = """
import paceline
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, torch.utils.data.DataLoader(torch.ones(20, 512)))
rank = run.rank
"""
DDP = """
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
loader = torch.utils.data.DataLoader(torch.ones(10, 512))
rank = torch.distributed.get_rank()
"""


@pytest.mark.skipif(not hasattr(torch._C, "_storage_Use_Count"), reason="this torch cannot count views")
@pytest.mark.parametrize(
    "wrap", [pytest.param(WRAP, marks=pytest.mark.long), pytest.param(DDP, marks=pytest.mark.slow)], ids=["wrap", "ddp"]
)
def test_frozen_base_stays_shared_after_replacement_and_resume(runner: Runner, wrap: str) -> None:
    def check_mappings() -> None:
        paths = list(runner.cwd.glob("base-*"))
        first, second = (path.read_text() for path in paths)
        assert first == second
        assert first.startswith("2 0 ")
        for path in paths:
            path.unlink()

    ended = runner.run(
        SCRIPT.format(wrap=wrap), "--workers", "2", "--steps", "6", "--checkpoint-every", "3", "--keep-checkpoints", "3"
    )
    assert ended.code == 0, ended.err
    assert (runner.cwd / "killed").exists()
    check_mappings()
    checkpoint = min(ended.directory.glob("checkpoints/step-*"))
    torch.manual_seed(0)
    assert torch.equal(load_file(checkpoint / "model.safetensors")["0.weight"], torch.nn.Linear(512, 512).weight)
    resumed = runner.paceline("resume", "--steps", "10")
    assert resumed.code == 0, resumed.err
    check_mappings()
