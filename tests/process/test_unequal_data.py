"""All workers shuffle in the same way. Scripts that take statistics from their own part of the data are told so."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import CommandResult, Runner

SHUFFLES = """
import random
import sys

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

import paceline

kind, N = sys.argv[1], 64
x = torch.arange(N)


class Records(Dataset):
    def __init__(self):
        self.records = [{"id": number, "name": str(number)} for number in range(N)]
        self.is_cached, self.negatives = np.zeros(N, bool), np.zeros(N, int)

    def __len__(self):
        return N

    def __getitem__(self, index):
        self.is_cached[index] = True
        return (self.records[index]["id"],)


class Through(Records):
    def __getitem__(self, index):
        return (order[index],)


order = np.arange(N)
data = {
    "tensor": TensorDataset(x),
    "subset": Subset(TensorDataset(x), np.arange(N)),
    "global order": Through(),
    "indices": TensorDataset(torch.arange(N)),
}.get(kind) or Records()
batches = [(part,) for part in x.split(8)]
model = torch.nn.Embedding(N, 1)
run = paceline.init()
source = batches if kind == "batches" else DataLoader(data, N // 8)
model, optimizer, loader = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1), source)
for epoch in range(2):
    if kind == "no seed":
        np.random.default_rng().shuffle(data.records)
    elif kind == "list":
        random.shuffle(data.records)
    elif kind == "one seed":
        random.Random(epoch).shuffle(data.records)
    elif kind == "tensor":
        x.copy_(x[torch.randperm(N)])
    elif kind == "subset":
        np.random.shuffle(data.indices)
    elif kind == "batches":
        random.shuffle(batches)
    elif kind in ("global order", "indices"):
        order = torch.randperm(N)
    elif kind == "new loader":
        loader = run.wrap(DataLoader([(int(number),) for number in np.random.permutation(N)], 8))
    elif kind == "negatives":
        data.negatives = np.random.randint(N, size=N)
    seen = torch.zeros(N)
    for (ids,) in loader:
        ids = order[ids] if kind == "indices" else ids
        optimizer.zero_grad()
        model(ids).square().mean().backward()
        optimizer.step()
        seen[ids] += 1
print("each once:", bool((run.sum(seen) == 1).all()))
"""

STATISTICS = """
import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

kind = sys.argv[1]
torch.manual_seed(0)
x = torch.randn(64, 3, dtype=torch.float64) + 2
data = TensorDataset(x, x.sum(1, keepdim=True))
run = paceline.init()


def mean_of(loader):
    total, count = 0, 0
    for inputs, _ in loader:  # reads a part
        total, count = total + inputs.sum(0), count + len(inputs)
    if kind == "summed":
        total, count = run.sum(total, count)
    return total / count


model = torch.nn.Linear(3, 1).double()
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
model, optimizer, loader, other = run.wrap(model, optimizer, DataLoader(data, 8), DataLoader(data, 16))
mean = x.mean(0)
if kind == "not wrapped":
    mean = mean_of(DataLoader(data, 8))
elif kind == "counts":
    steps = sum(1 for _ in loader)
elif kind == "looks":
    print(next(iter(loader))[0].shape)
elif kind != "later":
    with torch.set_grad_enabled(kind != "no_grad"):
        mean = mean_of(other if kind == "other loader" else loader)
if kind == "baseline":
    with torch.no_grad():
        run.sum(sum(model(inputs).sum() for inputs, _ in other))
for epoch in range(3):
    if kind == "later" and epoch:
        mean = mean_of(loader)
    for inputs, targets in loader:
        optimizer.zero_grad()
        (model(inputs - mean) - targets).square().mean().backward()
        optimizer.step()
    if kind == "counts":
        run.sum(steps)
print("whole mean:", torch.allclose(mean, x.mean(0)))
"""


def warning_texts(ended: CommandResult) -> list[str]:
    assert ended.code == 0
    return [event["text"] for event in ended.events if event.get("kind") == "alarm"]


def long(*cases: str) -> list[object]:
    return [pytest.param(case, marks=pytest.mark.long) for case in cases]


@pytest.mark.parametrize(
    "kind",
    long("list", "tensor", "subset", "batches", "global order", "indices", "new loader"),
)
def test_shuffles_between_epochs_are_equal_on_all_workers(kind: str, runner: Runner) -> None:
    ended = runner.run(SHUFFLES, "--workers", "2", args=[kind])
    assert (warning_texts(ended), "each once: True" in ended.out) == ([], True)


@pytest.mark.long
def test_shuffle_without_seed_ends_run(runner: Runner) -> None:
    ended = runner.run(SHUFFLES, "--workers", "2", args=["no seed"])
    assert (ended.code, "each has shuffled `dataset.records`" in ended.error) == (3, True), ended.err


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["negatives", *long("one seed")])
def test_data_with_each_sample_once_gets_no_warning(kind: str, runner: Runner) -> None:
    ended = runner.run(SHUFFLES, "--workers", "2", args=[kind])
    assert (warning_texts(ended), "each once: True" in ended.out) == ([], True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "pace"),
    [
        ("plain", "sync"),
        *[
            pytest.param(kind, "sync", marks=pytest.mark.long)
            for kind in ("no_grad", "other loader", "baseline", "later")
        ],
        *[pytest.param("plain", pace, marks=pytest.mark.long) for pace in ("async", "local:2")],
    ],
)
def test_only_warning_names_loop_over_data_shard(kind: str, pace: str, runner: Runner) -> None:
    ended = runner.run(STATISTICS, "--workers", "2", "--pace", pace, args=[kind])
    (text,) = warning_texts(ended)
    line = STATISTICS.partition("# reads a part")[0].count("\n") + 1
    assert f".py:{line} does not train" in text


@pytest.mark.long
@pytest.mark.parametrize("kind", ["summed", "not wrapped", "counts", "looks"])
def test_statistics_of_all_data_get_no_warning(kind: str, runner: Runner) -> None:
    ended = runner.run(STATISTICS, "--workers", "2", args=[kind])
    assert (warning_texts(ended), "whole mean: True" in ended.out) == ([], True)
