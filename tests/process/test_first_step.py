"""A run whose workers do not train as one process says so at its first step; others say nothing."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

SCRIPT = """
import sys

import numpy as np
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, TensorDataset

import paceline

kind = sys.argv[1]
draw = torch.Generator().manual_seed(0)
x = torch.randn(64, 6, generator=draw)
y = (x @ torch.randn(6, 3, generator=draw)).argmax(1)
observed = (torch.rand(64, generator=draw) < 0.5).float()


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = torch.nn.Linear(6, 8), torch.nn.Linear(8, 3)
        self.norm = torch.nn.BatchNorm1d(8) if kind == "batch norm" else torch.nn.LayerNorm(8)
        self.register_buffer("codes", torch.zeros(8))

    def forward(self, x):
        hidden = self.norm(self.first(x))
        if kind == "codebook":
            self.codes.copy_(hidden.detach().mean(0))
        return self.last(F.dropout(torch.tanh(hidden)))


def loss_of(outputs, y, observed, number):
    each = F.cross_entropy(outputs, y, reduction="none")
    match kind:
        case "sum":
            return each.sum()
        case "sum of a batch":
            return each.sum() / 8
        case "neighbours":
            return each.mean() + 10 * outputs.diff(dim=0).square().mean()
        case "noisy":
            return (each * torch.from_numpy(noise.normal(size=len(y)))).mean()
        case "masked":
            return (each * observed).sum() / observed.sum()
        case "labelled":
            return each.sum() / max(1, (y != 0).sum())
        case "survival":  # Cox: each observed event is compared with those that come later
            order = (number + 64 * observed).argsort(descending=True)
            risk, observed = outputs[order, 0], observed[order]
            return ((risk.logcumsumexp(0) - risk) * observed).sum() / observed.sum().clamp(min=1)
        case "contrast":
            return F.cross_entropy(outputs @ outputs.detach().T, torch.arange(len(y)))
        case "average" | "average of all":
            before = average[0]
            seen = run.mean(each.mean().item()) if kind == "average of all" else each.mean().item()
            average[0] = 0.9 * before + 0.1 * seen
            return (each * (each.detach() - before)).mean()
        case "values of samples":
            before = values[number].clone()
            values[number] = each.detach()
            return (each * before).mean()
    return each.mean()


average, values, noise = [0.0], torch.ones(64), np.random.default_rng(0)
torch.manual_seed(0)
model = Net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = paceline.init()
processes = dict(num_workers=1, multiprocessing_context="fork") if kind == "processes" else dict()
loader = DataLoader(TensorDataset(torch.arange(64), x, y, observed), 8, shuffle=True, **processes)
model, optimizer, loader = run.wrap(model, optimizer, loader)
if kind == "pushes":
    store = run.store(seen=torch.zeros(()))
if kind == "evaluated":
    model.eval()
    run.sum(sum(model(batch[1]).sum() for batch in loader))
    model.train()
for step, (number, x, y, observed) in enumerate(loader):
    if kind == "writes" and run.is_main:
        open("steps.txt", "a").write(f"{step} ")
    if kind == "pushes":
        store.push(seen=torch.tensor(float(len(x))))
    loss_of(model(x), y, observed, number).backward()
    if kind == "own clipping":
        norm = torch.stack([p.grad.norm() for p in model.parameters()]).norm()
        for p in model.parameters():
            p.grad /= norm
    if kind == "clipping":
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    if kind != "accumulation" or step % 2:
        optimizer.step()
        optimizer.zero_grad()
print("weights", sum(p.double().sum().item() for p in model.parameters()).hex())
if kind == "pushes":
    run.barrier()
    print("pushed", store.pull("seen").item())
"""


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("sum", "the loss is a sum over the batch"),
        ("masked", "run.wrap(loader, count=lambda batch: int((batch[3] != 0).sum()))"),
        ("contrast", "the loss or a layer compares the samples of a batch"),
        ("survival", "the loss or a layer compares the samples of a batch"),
        ("batch norm", "batch norm: each worker normalizes by its own batch"),
        ("labelled", "the loss is a mean, but not over samples"),
        ("average", "gradients depend on earlier batches"),
        ("values of samples", "paceline run --assign hash"),
        ("codebook", "the script sets codes from its batch"),
        ("own clipping", "the script changes the gradient"),
    ],
)
def test_difference_from_single_process_is_reported(kind: str, message: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", args=[kind])
    (reported,) = [event["text"] for event in ended.events if event.get("kind") == "alarm"]
    assert message in reported


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    "kind", ["mean", "sum of a batch", "processes", "accumulation", "clipping", "evaluated", "average of all"]
)
def test_exact_scripts_get_no_warning(kind: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", args=[kind])
    assert "weights" in ended.out
    assert [event["text"] for event in ended.events if event.get("kind") == "alarm"] == []
    reported = [event["text"] for event in ended.events if event.get("kind") == "compared"]
    assert reported[-1].startswith("first step matches one process, compared in ")


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("sum of a batch", "the loss is divided by a fixed batch size"),
        ("neighbours", "compares the samples of a batch"),
        ("noisy", "first step matches one process"),
    ],
)
def test_split_batches_are_compared_with_whole_batch(kind: str, message: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", "--split-batches", args=[kind])
    assert any(message in event.get("text", "") for event in ended.events)
    assert ended.code == (3 if kind == "sum of a batch" else 0)


@pytest.mark.slow
def test_per_sample_values_stay_local_with_hash_assignment(runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", "--assign", "hash", args=["values of samples"])
    assert "weights" in ended.out
    assert [event["text"] for event in ended.events if event.get("kind") == "alarm"] == []


@pytest.mark.slow
def test_mismatch_ends_run_before_training_on_request(runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", "--check-first-step", "error", args=["sum"])
    assert ended.code == 3
    assert "the loss is a sum over the batch" in ended.error
    assert "weights" not in ended.out


@pytest.mark.slow
def test_script_files_get_each_entry_once(runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", args=["writes"])
    assert (ended.cwd / "steps.txt").read_text() == "0 1 2 3 "


@pytest.mark.slow
def test_store_pushes_count_once(runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", args=["pushes"])
    assert "pushed 64.0" in ended.out
