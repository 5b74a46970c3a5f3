"""Runs whose workers are spread over processes (``--layout``) end with the parameters of the same run without."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.support.processes.runner import CommandResult, Runner

TRAINING = """
import sys

import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

torch.manual_seed(0)
model = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(6))).double()
model[5][0].weight = model[0][0].weight
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
loader = DataLoader(TensorDataset(torch.randn(54, 8).double()), batch_size=4, shuffle=True)
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, loader)
for epoch in range(int(sys.argv[1])):
    for (x,) in loader:
        optimizer.zero_grad()
        loss = (model(x) - x).square().mean()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        run.log(loss=loss)
if run.is_main:
    save_file({name: value.clone() for name, value in model.named_parameters()}, "end.safetensors")
"""

WITH_REFERENCE_MODEL = """
import copy

import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

torch.manual_seed(0)
model = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(6))).double()
model[5][0].weight = model[0][0].weight
both = nn.ModuleDict({"model": model, "twin1": copy.deepcopy(model)})
optimizer = torch.optim.AdamW(both.parameters(), lr=0.01)
loader = DataLoader(TensorDataset(torch.randn(54, 8).double()), batch_size=4, shuffle=True)
run = paceline.init()
run.wrap(model, both["twin1"], optimizer)
for (x,) in run.wrap(loader):
    optimizer.zero_grad()
    for output in (model(x), both["twin1"].forward(x)):
        (output - x).square().mean().backward()
    for each in both.values():
        nn.utils.clip_grad_norm_(each.parameters(), 0.1)
    optimizer.step()
if run.is_main:
    save_file({name: value.clone() for name, value in both.named_parameters()}, "end.safetensors")
"""


def saved_parameters(ended: CommandResult) -> dict[str, torch.Tensor]:
    """What the script has saved at its end."""
    assert ended.code == 0, ended.err
    path = Path(ended.cwd) / "end.safetensors"
    saved = load_file(path)
    path.unlink()
    return saved


def max_difference(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> float:
    return max((one[name] - other[name]).abs().max().item() for name in one.keys() | other.keys())


def event_texts(ended: CommandResult) -> list[str]:
    return [event.get("text", "") for event in ended.events]


@pytest.mark.slow
def test_pipelined_model_matches_single_process(runner: Runner) -> None:
    """The twin's ``forward`` is called by the script itself, so its layout has no effect, which is told."""
    ended = runner.run(WITH_REFERENCE_MODEL, "--workers", "2", "--layout", "pipeline:2:4")
    found = saved_parameters(ended)
    model, twin = ({name[6:]: found[name] for name in found if name.startswith(kind)} for kind in ("model.", "twin1."))
    assert len(model) == 11
    assert max_difference(model, twin) < 1e-10
    assert any(text.startswith("warning: the layout was not used") for text in event_texts(ended))
    (line,) = [text for text in event_texts(ended) if text.startswith("layout pipeline:2")]
    assert "stage 1: " in line
    (line,) = [text for text in event_texts(ended) if text.startswith("memory: ")]
    assert re.fullmatch(r"memory: worker 0 at most [\d,]+ MB, stage 1 [\d,]+ MB", line)


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        "--workers 2",
        "--workers 2 --servers 1",
        "--workers 2 --pace local:3",
        "--workers 1 --pace async",
        "--workers 1 --pace async:3",
        "--workers 1 --pace bounded:2 --servers 1",
        "--workers 1 --pace quorum:1",
        "--workers 1 --threads 2",
    ],
)
def test_layout_run_trains_same_model(options: str, runner: Runner) -> None:
    expected = saved_parameters(runner.run(TRAINING, *options.split(), args=["2"]))
    ended = runner.run(TRAINING, *options.split(), "--layout", "pipeline:2:4", args=["2"])
    assert max_difference(saved_parameters(ended), expected) < 1e-10


@pytest.mark.long
@pytest.mark.parametrize(("first", "then"), [("pipeline:2", "none"), ("none", "pipeline:3")])
def test_checkpoint_resumes_with_different_layout(first: str, then: str, runner: Runner) -> None:
    expected = saved_parameters(runner.run(TRAINING, args=["4"]))
    ended = runner.run(TRAINING, "--layout", first, "--checkpoint-every", "10", "--steps", "10", args=["4"])
    saved_parameters(ended)
    resumed = runner.paceline("resume", "--json", "--layout", then, "--steps", "999", str(ended.directory))
    assert max_difference(saved_parameters(resumed), expected) < 1e-10


@pytest.mark.long
def test_multi_device_layout_trains_same_model(runner: Runner) -> None:
    """Also from a checkpoint on, which a run without a layout continues."""
    expected = saved_parameters(runner.run(TRAINING, "--workers", "1", args=["4"]))
    options = "--workers", "1", "--layout", "pipeline:2", "--checkpoint-every", "10", "--steps", "10"
    devices = {"PACELINE_DEVICES": "cpu,cpu", "PACELINE_GROUPS": "gloo"}
    ended = runner.start_run(TRAINING, *options, args=["4"], **devices).end()
    saved_parameters(ended)
    (line,) = [text for text in event_texts(ended) if text.startswith("layout pipeline:2")]
    assert line.count("cpu: ") == 2
    resumed = runner.paceline("resume", "--json", "--layout", "none", "--steps", "999", str(ended.directory))
    assert max_difference(saved_parameters(resumed), expected) < 1e-10


FAULTS = """
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

who, when, how = sys.argv[1:]


def strike(process, moment):
    if (process, moment) != (who, when) or not Path("armed").exists():
        return
    Path("armed").rename("struck")
    match how:
        case "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        case "stopped":
            os.kill(os.getpid(), signal.SIGSTOP)
        case "hangs":
            threading.Event().wait()
        case "computes":
            until_s = time.process_time() + 3
            while time.process_time() < until_s:
                pass


class Striking(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, process):
        ctx.process = process
        strike(process, "forward")
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        strike(ctx.process, "backward")
        return gradient, None


class Layer(nn.Linear):
    def __init__(self, process):
        super().__init__(4, 4)
        self.process = process

    def forward(self, x):
        return Striking.apply(super().forward(x), self.process)


run = paceline.init()
model = nn.Sequential(Layer("worker"), Layer("stage"))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(TensorDataset(torch.randn(60, 4)), batch_size=4)
model, optimizer, loader = run.wrap(model, optimizer, loader)
for epoch in range(3):
    for (x,) in loader:
        if run.step == 20 and not Path("struck").exists():
            Path("armed").touch()
        optimizer.zero_grad()
        model(x).square().mean().backward()
        if when == "step" and Path("armed").exists():
            Path("armed").rename("struck")
            (stage,) = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
            os.kill(int(stage) if who == "stage" else os.getpid(), getattr(signal, how))
        optimizer.step()
"""

DEAD = "a process that computes layers of this worker has died"
STOPPED = "which has been stopped for 1."
IDLE = "has done nothing for 1 s while others wait for it, nor have its child processes"


def long(*fault: str) -> object:
    return pytest.param(*fault, marks=pytest.mark.long)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("who", "when", "how", "reason"),
    [
        long("stage", "forward", "killed", DEAD),
        long("stage", "backward", "stopped", STOPPED),
        long("stage", "forward", "hangs", IDLE),
        long("worker", "backward", "killed", ""),
        ("stage", "backward", "killed", DEAD),
        long("stage", "step", "SIGKILL", DEAD),
        long("stage", "forward", "stopped", STOPPED),
        long("stage", "step", "SIGSTOP", STOPPED),
        long("stage", "backward", "hangs", IDLE),
        long("worker", "forward", "killed", ""),
        long("worker", "step", "SIGKILL", ""),
        long("worker", "forward", "stopped", "has been stopped for 1."),
        long("worker", "backward", "stopped", "has been stopped for 1."),
        long("worker", "step", "SIGSTOP", "has been stopped for 1."),
    ],
)
def test_worker_and_stages_are_replaced_together(who: str, when: str, how: str, reason: str, runner: Runner) -> None:
    options = "--workers 1 --layout pipeline:2 --hang-timeout 1"
    ended = runner.run(FAULTS, *options.split(), args=[who, when, how])
    assert ended.code == 0, ended.err  # and no process is left
    assert ended.summary["epochs"] == 3
    assert len([event for event in ended.events if event.get("kind") == "died"]) == 1
    assert reason in ended.log(0) + "".join(event_texts(ended))


@pytest.mark.long
def test_stage_may_compute_longer_than_hang_timeout(runner: Runner) -> None:
    options = "--workers 1 --layout pipeline:2 --hang-timeout 1"
    ended = runner.run(FAULTS, *options.split(), args=["stage", "forward", "computes"])
    assert ended.code == 0, ended.err
    assert {"stuck", "died"}.isdisjoint(event.get("kind") for event in ended.events)
