"""``--dry-run`` with a layout plans the memory of a run. What the run has used is told in test_layouts.py."""

from __future__ import annotations

import re

import pytest

from tests.support.processes.runner import Runner

SCRIPT = """
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

model = nn.Sequential(*(nn.Linear(100, 100, bias=False) for _ in range(6)))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = DataLoader(TensorDataset(torch.randn(64, 100)), batch_size=16)
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, loader)
print("this goes nowhere")
for (x,) in loader:
    loss = model(x).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    Path("trained").touch()
"""
PLAN = ("--workers", "2", "--layout", "pipeline:2", "--dry-run")


@pytest.mark.long
def test_dry_run_reports_memory_per_process_and_leaves_nothing(runner: Runner) -> None:
    """Also where the script reads a value of the model, which the plan has not computed."""
    runner.write("train.py", SCRIPT.replace("    loss.backward()", "    print(loss.item())\n    loss.backward()"))
    ended = runner.paceline("run", *PLAN, "train.py")
    assert ended.code == 0, ended.err
    assert "running train.py up to its first backward pass" in ended.out
    rows = {line[:7].strip(): re.findall(r"[\d.]+ kB", line) for line in ended.out.splitlines()}
    assert rows["stage 1"][:2] == ["120 kB", "120 kB"]  # half of six matrices, and their gradients
    assert rows["worker"][:2] == ["120 kB", "240 kB"]  # all gradients
    assert "2 workers together: " in ended.out
    assert "up to line 18 of train.py, which reads a value of the model" in ended.out
    assert "goes nowhere" not in ended.out + ended.err
    assert [path.name for path in runner.cwd.iterdir()] == ["train.py"]


@pytest.mark.long
def test_dry_run_json_has_same_figures(runner: Runner) -> None:
    memory = runner.run(SCRIPT, *PLAN).json_output["memory"]
    worker, stage, shared = memory["processes"]
    assert worker["parameters_bytes"] == stage["parameters_bytes"] == 3 * 100 * 100 * 4
    assert shared["gradients_bytes"] == 2 * shared["parameters_bytes"]  # one for each worker
    assert memory["total_bytes"] == 2 * (worker["total_bytes"] + stage["total_bytes"]) + shared["total_bytes"]
    assert memory["note"] == ""


@pytest.mark.long
def test_dry_run_across_hosts_keeps_tied_weight_in_worker(runner: Runner) -> None:
    script = SCRIPT.replace("optimizer = ", "model[5].weight = model[0].weight\noptimizer = ")
    ended = runner.run(script, "--hosts", "localhost:2", "--layout", "pipeline:2", "--dry-run")
    worker, stage = ended.json_output["memory"]["processes"]
    assert stage["layers"] == "3 to 4"
    assert worker["gradients_bytes"] == (2 * 3 + 2) * 100 * 100 * 4  # three matrices twice, and two terms of a sum
    assert worker["program_bytes"] > stage["program_bytes"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("old", "new", "code", "note"),
    [
        ("loss.backward()", "print(loss.item())", 0, "up to line 18 of train.py, which reads a value of the model"),
        ("loader = ", "print(model[0].weight.tolist())\nloader = ", 0, "line 12 of train.py reads a value of"),
        ("import torch", "import troch", 1, "the script raised ModuleNotFoundError: No module named 'troch'"),
        ("range(6)", "range(1)", 0, "cannot be spread by pipeline:2"),
        ("in loader:", "in []:", 0, "the script ended without a training batch"),
        ("import torch", "raise SystemExit(3)", 1, "the script exited with 3"),
    ],
)
def test_dry_run_explains_missing_plan(old: str, new: str, code: int, note: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT.replace(old, new, 1), *PLAN)
    assert (ended.code, ended.json_output["status"]) == (code, "dry-run")
    assert note in ended.json_output["memory"]["note"]
