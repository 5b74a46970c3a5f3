"""A script with ``run.wrap`` that reads or changes ``p.grad`` gets the gradient of one process."""

from __future__ import annotations

import copy
import sys
from argparse import Namespace
from pathlib import Path
from runpy import run_path
from textwrap import indent
from types import ModuleType
from typing import Any

import pytest
from torch import Tensor

from tests.support.jobs.driver import run_job
from tests.support.jobs.regression import assert_close, loss_of, make_data, make_model

_MODEL = make_model()
_DATA = make_data(22)  # one worker has no batch in the last step
SCRIPT = """
import torch
from torch.utils.data import DataLoader

optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
optimizers, scheduler = [optimizer], torch.optim.lr_scheduler.StepLR(optimizer, 1000)
loader = DataLoader(data, 2 if run else 4)
if run:
    model, optimizer, loader = run.wrap(model, optimizer, loader)
is_main = run is None or run.is_main
seen = []


def measure():
    seen.append(torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None]))


def normalize():
    for p in model.parameters():
        if p.grad is None:
            continue
        p.grad.data /= p.grad.norm()


for _ in range(2):
    for x, y in loader:
        optimizer.zero_grad()
        loss_of(model, x, y).backward()
STEP
"""
STEPS = {
    "clip by value": "torch.nn.utils.clip_grad_value_(model.parameters(), 0.05)\noptimizer.step()",
    "read before": "measure()\noptimizer.step()",
    "read after": "optimizer.step()\nif is_main:\n    measure()",
    "read after clip": "torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)\noptimizer.step()\nmeasure()",
    "read before scheduler": "optimizer.step()\nmeasure()\nscheduler.step()",
    "step in loop": "normalize()\nfor each in optimizers:\n    each.step()",
    "edit by option": "if args.normalize:\n    normalize()\noptimizer.step()",
    "two passes": "normalize()\nloss_of(model, x, y).backward()\nnormalize()\noptimizer.step()",
}


def train(run: Any, script: Path) -> tuple[list[Tensor], list[Tensor]]:
    model = copy.deepcopy(_MODEL)
    names = {"run": run, "model": model, "data": _DATA, "loss_of": loss_of, "args": Namespace(normalize=True)}
    seen = run_path(str(script), names)["seen"]
    return [parameter.detach().clone() for parameter in model.parameters()], seen


def write_script(step: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The script counts as an imported module, as ``__main__`` does."""
    path = directory / "train.py"
    path.write_text(SCRIPT.replace("STEP", indent(step, " " * 8)))
    module = ModuleType("gradient_script")
    module.__file__ = str(path)
    monkeypatch.setitem(sys.modules, module.__name__, module)
    return path


@pytest.mark.parametrize("options", [{}, {"elsewhere": True}, {"hosts": ("a", "b"), "elsewhere": True}, {"servers": 1}])
@pytest.mark.parametrize("step", STEPS)
def test_gradient_matches_single_process(
    step: str, options: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = write_script(STEPS[step], tmp_path, monkeypatch)
    weights, seen = train(None, script)
    results = run_job(lambda run: train(run, script), **options)
    assert_close(results[0][1], seen, 1e-9)
    for found, _ in results:
        assert_close(found, weights, 1e-9)


@pytest.mark.parametrize(
    "read",
    [
        "if is_main:\n    measure()",
        "is_main and measure()",
        "if float(x.sum()) > 0:\n    measure()",
        "for _ in range(1 + is_main):\n    (0 * loss_of(model, x, y)).backward()\n    measure()",
    ],
)
def test_read_that_only_some_workers_make_leaves_training_alone(
    read: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = write_script(f"{read}\noptimizer.step()", tmp_path, monkeypatch)
    weights, _ = train(None, script)
    for found, _ in run_job(lambda run: train(run, script)):
        assert_close(found, weights, 1e-9)
