"""Errors of scripts that count on whole batches, or on having seen all data, say what several workers change."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

SCRIPT = """
import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

kind = sys.argv[1]
data = TensorDataset(torch.randn(30, 3))
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = paceline.init()
model, optimizer, loader, tests = run.wrap(model, optimizer, DataLoader(data, 10), DataLoader(data, 10))
for (x,) in loader:
    noise = torch.zeros(10 if kind == "fixed size" else len(x), 1)
    (model(x) + noise).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
model.eval()
with torch.no_grad():
    seen = sum(len(x) for (x,) in tests)
if kind == "all seen":
    assert seen == len(data)
if kind == "rank":
    run.sum(seen)
    torch.distributed.get_rank()
if kind == "rebuilt" and not isinstance(tests.batch_sampler, torch.utils.data.BatchSampler):  # as Ignite checks
    raise TypeError("Argument batch_sampler should be torch.utils.data.sampler.BatchSampler")
"""


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "why", "fix"),
    [
        ("fixed size", "this batch had 5 samples, not 10", "drop_last=True"),
        pytest.param(
            "all seen", "each worker has seen only its own part of the data", "run.sum(seen)", marks=pytest.mark.long
        ),
        ("rank", "do not use torch.distributed's process group", "run.rank"),
        pytest.param("rebuilt", "paceline's own batch_sampler", "deterministic=False", marks=pytest.mark.long),
    ],
)
def test_error_is_explained(kind: str, why: str, fix: str, runner: Runner) -> None:
    error = runner.run(SCRIPT, "--workers", "2", args=[kind]).error
    assert why in error
    assert fix in error
