"""DDP's initial broadcast of rank 0's weights reaches restarted ranks, and takes no shared memory."""

from __future__ import annotations

import re
import signal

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
# In the resumed run, rank 1 starts again before it has built the model, as when it moves to a machine that joins.
RESTARTED_SCRIPT = """
import os, signal, time, torch, torch.distributed as dist

dist.init_process_group("gloo")
is_resumed = "IS_RESUMED" in os.environ
if dist.get_rank() == 1 and is_resumed and not os.path.lexists("killed"):
    os.symlink(".", "killed")  # a replay would hide a new file
    os.kill(os.getpid(), signal.SIGKILL)
layer = torch.nn.Linear(4, 1)  # unseeded, so the ranks differ
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(20):
    optimizer.zero_grad()
    model(torch.ones(2, 4)).square().sum().backward()
    optimizer.step()
    if step == 3 and not is_resumed:
        print("it trains", flush=True)
        while not os.path.exists("stopping"):
            time.sleep(0.01)
print("weights", layer.weight.tolist())
"""


@pytest.mark.long
def test_rank_restarted_before_broadcast_gets_weights_of_rank_0(runner: Runner) -> None:
    running = runner.start_run(RESTARTED_SCRIPT, "--workers", "2")
    running.wait_for_output("it trains")
    running.signal(signal.SIGINT)
    running.wait_for_output("stopping")
    (runner.cwd / "stopping").touch()
    assert running.end().code == 130
    ended = runner.start("-m", "paceline", "resume", IS_RESUMED="1").end()
    assert (ended.code, (runner.cwd / "killed").exists()) == (0, True), ended.err
    assert "other values" not in ended.out + ended.err
    first, second = (re.findall("weights .*", ended.log(rank))[-1] for rank in (0, 1))
    assert first == second


@pytest.mark.slow
def test_shared_memory_holds_only_weights_and_gradients(runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2")
    assert ended.code == 0, ended.err
    assert 2.5 < float(ended.log(0).splitlines()[-1]) < 3.5
