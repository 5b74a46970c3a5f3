"""DDP's initial broadcast of rank 0's weights reaches restarted ranks, and takes no shared memory."""

from __future__ import annotations

import re

import pytest

from tests.support.processes.runner import Runner

SCRIPT = """
import contextlib, json, os, pathlib, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4096, 2048))  # unseeded, so the ranks differ
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(4):
    optimizer.zero_grad()
    model(torch.randn(2, 4096)).square().mean().backward()
    optimizer.step()

(info,) = pathlib.Path("runs").glob("*/run.json")
(launcher,) = [each["pid"] for each in json.loads(info.read_text())["processes"] if each["role"] == "front"]
sizes = {}
for fd in pathlib.Path(f"/proc/{launcher}/fd").iterdir():
    with contextlib.suppress(OSError):
        if "memfd:" in os.readlink(fd):
            sizes[fd.stat().st_ino] = fd.stat().st_blocks * 512
print(sum(sizes.values()) / model.module.weight.nbytes)
dist.barrier()
"""
# Rank 1 starts again before it has built the model, as when it moves to a machine that joins a resumed run.
RESTARTED_SCRIPT = """
import os, signal, torch, torch.distributed as dist

dist.init_process_group("gloo")
if dist.get_rank() == 1 and not os.path.exists("killed"):
    open("killed", "w").close()
    os.kill(os.getpid(), signal.SIGKILL)
layer = torch.nn.Linear(4, 1)  # unseeded, so the ranks differ
print(layer.weight.tolist())
model = torch.nn.parallel.DistributedDataParallel(layer)
print(layer.weight.tolist())
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
model(torch.ones(2, 4)).sum().backward()
optimizer.step()
"""


@pytest.mark.slow
def test_rank_restarted_before_broadcast_gets_weights_of_rank_0(runner: Runner) -> None:
    ended = runner.run(RESTARTED_SCRIPT, "--workers", "2")
    assert ended.code == 0, ended.err
    (first, _), (own, received) = (re.findall(r"\[\[.*\]\]", ended.log(rank)) for rank in (0, 1))
    assert own != received == first


@pytest.mark.slow
def test_shared_memory_holds_only_weights_and_gradients(runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2")
    assert ended.code == 0, ended.err
    assert 2.5 < float(ended.log(0).splitlines()[-1]) < 3.5
