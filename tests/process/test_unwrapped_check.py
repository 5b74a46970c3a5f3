"""A script that leaves out something of what it uses is told so while it trains; one that does not hears nothing."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner
from tests.support.processes.unwrapped_script import SCRIPT


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("wraps", "expected"),
    [
        ("optimizer,loader", []),
        ("optimizer,loader,evaluation", ["each worker evaluated only its own part of the data"]),
        pytest.param("optimizer,rank", [], marks=pytest.mark.long),
        ("optimizer,all", ["workers 0 and 1 train on the same batches"]),
        pytest.param(
            "optimizer,unread",
            ["workers 0 and 1 train on the same batches"],
            marks=pytest.mark.long,
        ),
        ("loader", []),
    ],
)
def test_unwrapped_objects_warn(wraps: str, expected: list[str], runner: Runner) -> None:
    ended = runner.run(SCRIPT + "raise SystemExit('the end')\n", "--workers", "2", args=[wraps])
    assert "the end" in ended.err
    warnings = sorted(event["text"] for event in ended.events if event.get("kind") == "alarm")
    assert len(warnings) == len(expected)
    for text, begins in zip(warnings, expected, strict=True):
        assert text.startswith(f"warning: {begins}")
        assert text in ended.err


@pytest.mark.long
def test_single_worker_gets_no_unwrapped_warning(runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "1", args=["optimizer,all"])
    assert ended.code == 0, ended.err
    assert not [event for event in ended.events if event.get("kind") == "alarm"]


# What a script does after it has wrapped its model, its optimizer and two loaders, and what it is told.
AFTER_THE_WRAPS = {
    "another optimizer for the second epoch": (
        "train(optimizer)\ntrain(torch.optim.SGD(model.parameters(), 0.1))\n",
        [],
    ),
    "a sum of the training only": (
        "for _ in range(2):\n"
        "    train(optimizer)\n"
        "    run.sum(1)\n"
        "    with torch.no_grad():\n"
        "        sum(model(inputs).sum() for inputs, in valid)\n",
        ["each worker evaluated only its own part of the data"],
    ),
    "places without an order": (
        "places = run.wrap(range(0, 48, 2), count=lambda place: 2)\n"
        "train(optimizer, lambda: ([data.tensors[0][place : place + 2]] for place in places))\n",
        [],
    ),
    "places in a random order": (
        "order, places = torch.randperm(48), run.wrap(range(0, 48, 2), count=lambda place: 2)\n"
        "train(optimizer, lambda: ([data.tensors[0][order[place : place + 2]]] for place in places))\n",
        [],
    ),
    "evaluations on the training data": (
        "for _ in range(2):\n"
        "    train(optimizer)\n"
        "    with torch.no_grad():\n"
        "        sum(model(inputs).sum() for inputs, in loader)\n",
        ["the loop at"],
    ),
    "next(iter(loader)) once, and evaluations that are summed": (
        "next(iter(loader))\n"
        "for _ in range(2):\n"
        "    train(optimizer)\n"
        "    with torch.no_grad():\n"
        "        run.sum(float(sum(model(inputs).sum() for inputs, in valid)))\n",
        [],
    ),
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("what", AFTER_THE_WRAPS)
def test_omissions_after_wrap_warn(what: str, runner: Runner) -> None:
    does, expected = AFTER_THE_WRAPS[what]
    script = """
import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

data = TensorDataset(torch.randn(48, 2))
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = paceline.init()
model, optimizer, loader, valid = run.wrap(
    model, optimizer, DataLoader(data, batch_size=2), DataLoader(data, batch_size=8)
)


def train(optimizer, batches=lambda: loader):
    for (inputs,) in batches():
        optimizer.zero_grad()
        model(inputs).pow(2).mean().backward()
        optimizer.step()


"""
    ended = runner.run(script + does, "--workers", "2")
    assert ended.code == 0, ended.err
    warnings = sorted(event["text"] for event in ended.events if event.get("kind") == "alarm")
    assert len(warnings) == len(expected), warnings
    assert all(text.startswith(f"warning: {begins}") for text, begins in zip(warnings, expected, strict=True)), warnings


@pytest.mark.slow
def test_ignored_script_options_that_change_result_are_refused(runner: Runner) -> None:
    asking = SCRIPT.replace("paceline.init()", "paceline.init(pace='local:2', steps=5, seed=0, epochs=9)")
    ended = runner.run(asking, "--workers", "1", "--epochs", "1", args=["optimizer,loader"])
    assert ended.code == 2, ended.err
    assert "would train without steps of paceline.init" in ended.err  # the command line has chosen the epochs
    assert "paceline run --steps 5 train.py" in ended.err


# Data of each worker's own making: of torch's numbers, of numpy's, and split by Python's.
UNSEEDED = """
import random
import sys

import numpy as np
import torch
from torch.utils.data import DataLoader, Subset, TensorDataset

import paceline

if "apart" in sys.argv:
    random.seed()
numbers = list(range(64))
random.shuffle(numbers)
data = TensorDataset(torch.randn(64, 2), torch.from_numpy(np.random.randn(64)))
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(Subset(data, numbers[:48]), batch_size=4))
for inputs, wanted in loader:
    optimizer.zero_grad()
    (model(inputs)[:, 0] - wanted).pow(2).mean().backward()
    optimizer.step()
"""


@pytest.mark.long
@pytest.mark.parametrize("args", [[], ["apart"]])
def test_differing_worker_data_ends_run(args: list[str], runner: Runner) -> None:
    ended = runner.run(UNSEEDED, "--workers", "3", args=args)
    assert (ended.code, "do not have the same data" in ended.err) == ((3, True) if args else (0, False)), ended.err
