"""Compares a script without ``run.wrap`` on a device with the same script under plain Python."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.support.processes.runner import CommandResult, Runner

MODEL_BYTES = 8 * 256 * 256
# Arguments: the device type, and names of features. $FAULT strikes once, before step 11; the script then takes the
# last device.
SCRIPT = """
import copy, json, os, pathlib, signal, sys, torch
from torch import nn

kind, *features = sys.argv[1:]
copied_bytes = __import__("card").copied_bytes if kind == "card" else int

class DeviceOnly(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr, "k": 0})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            group["k"] += 1
            for p in (p for p in group["params"] if p.grad is not None):
                assert not p.is_cpu or "anywhere" in features, "this kernel needs the device"
                state = self.state[p]
                state["count"] = state.get("count", 0) + 1
                assert type(state["count"]) is int
                state.setdefault("sum", torch.zeros_like(p)).add_(p.grad)
                p.add_(state["sum"], alpha=-group["lr"] / (state["count"] + group["k"]))

def strike(fault):
    assert fault != "error"
    if fault == "SIGKILL":
        os.kill(os.getpid(), signal.SIGKILL)
    (run,) = pathlib.Path("runs").iterdir()
    processes = json.loads((run / "run.json").read_text())["processes"]
    os.kill(next(each["pid"] for each in processes if each["role"] == "front"), signal.SIGTERM)
    while '"interrupt"' not in (run / "events.jsonl").read_text():
        os.sched_yield()

def has_struck():
    return not os.system("test -e struck")  # a replay hides new files from Python

device = torch.device(kind, getattr(torch, kind).device_count() - 1 if has_struck() else 0)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(256, 256), nn.Tanh(), nn.Dropout(0.2), nn.Linear(256, 1)).double().to(device)
model[0].requires_grad_("unfreeze" not in features)
optimizer = (DeviceOnly if "custom" in features else torch.optim.AdamW)(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
hook_calls = []
optimizer.register_step_post_hook(lambda *_: hook_calls.append(1))
total = torch.zeros(1, device=device)
costs = []
for step in range(14):
    if step == 10 and "FAULT" in os.environ and ("again" in features or not has_struck()):
        os.system("touch struck")
        strike(os.environ["FAULT"])
    if step == 3:
        model.requires_grad_(True)
    before = copied_bytes()
    optimizer.zero_grad()
    loss = (model(torch.randn(2, 256).double().to(device)) - 1).square().mean()
    loss.backward()
    if "edit" in features:
        model[3].weight.data.mul_(0.9)
        model.load_state_dict(copy.deepcopy(model.state_dict()))
        optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    optimizer.step()
    scheduler.step()
    total = total + loss.detach()
    costs.append(copied_bytes() - before)
values = [total.item(), len(hook_calls), *(p.detach().norm().item() for p in model.parameters())]
devices = [str(v.device) for state in optimizer.state.values() for v in state.values() if torch.is_tensor(v)]
with open("result.json", "w") as file:
    json.dump({"values": values, "median_bytes": sorted(costs)[7], "has_state": str(device) in devices}, file)
"""


def run_python(runner: Runner, args: list[str]) -> dict[str, Any]:
    return take_result(runner.python(runner.write("train.py", SCRIPT).name, *args))


def run_paceline(runner: Runner, args: list[str], *options: str, **variables: str) -> CommandResult:
    return runner.start_run(SCRIPT, "--workers", "1", *options, args=args, **variables).end()


def take_result(ended: CommandResult) -> dict[str, Any]:
    assert ended.code == 0, ended.err
    path = ended.cwd / "result.json"
    result = dict(json.loads(path.read_text()))
    path.unlink()
    return result


def assert_matches_python(ended: CommandResult, expected: dict[str, Any]) -> dict[str, Any]:
    result = take_result(ended)
    assert result["values"] == pytest.approx(expected["values"], rel=1e-9), f"{result}\n{expected}\n{ended.err}"
    return result


def assert_survives_kill(runner: Runner, args: list[str]) -> None:
    expected = run_python(runner, args)
    ended = run_paceline(runner, args, "--checkpoint-every", "4", FAULT="SIGKILL")
    result = assert_matches_python(ended, expected)
    assert "the run continues from the checkpoint of step" in ended.err
    assert ended.err.count("warning:") == 1, ended.err
    assert [metric["step"] for metric in ended.metrics] == list(range(1, 15))
    assert result["has_state"]
    assert result["median_bytes"] < expected["median_bytes"] + MODEL_BYTES / 10
