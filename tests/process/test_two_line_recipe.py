"""A script for one process needs only ``import paceline`` and one ``paceline.wrap``."""

from __future__ import annotations

import json
import os
import signal

import pytest

from tests.support.processes.pause_points import paused_at, prepare
from tests.support.processes.runner import CommandResult, Runner

pytestmark = pytest.mark.slow

SCRIPT = """
import json, logging, os, shutil, sys

import numpy as np
import torch
from standing import stand
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import paceline

os.makedirs("results")
logging.basicConfig(filename="results/train.log", level=logging.INFO, format="%(message)s")
torch.manual_seed(0)
x = torch.randn(400, 6)
y = (x[:, :3] + 0.5 * torch.randn(400, 3)).argmax(1)
train_loader = DataLoader(TensorDataset(x[:96], y[:96]), 8, shuffle=True)
val_loader = DataLoader(TensorDataset(x[96:], y[96:]), 50, shuffle=True)
model = nn.Sequential(nn.Linear(6, 64), nn.Dropout(0.1), nn.ReLU(), nn.Linear(64, 3))
optimizer = torch.optim.AdamW(model.parameters(), 0.004)
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.9, patience=0)
model, optimizer, train_loader = paceline.wrap(model, optimizer, train_loader)


def evaluate():
    model.eval()
    with torch.no_grad():
        return sum(cross_entropy(model(inputs), targets).item() for inputs, targets in val_loader) / len(val_loader)


best, num_bad, epoch, history = float("inf"), 0, 0, []
while True:
    epoch += 1
    model.train()
    for index, (inputs, targets) in enumerate(train_loader):
        loss = cross_entropy(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if index == 2 and os.path.exists(f"place-{epoch}") and paceline.init().is_main:
            stand(epoch)
    loss = evaluate()
    scheduler.step(loss)
    history.append([loss, optimizer.param_groups[0]["lr"]])
    logging.info(epoch)
    with open("results/history.txt", "a") as file:
        print(loss, file=file)
    torch.save(model.state_dict(), "results/saving.pt")
    os.replace("results/saving.pt", f"results/epoch-{epoch}.pt")
    if epoch > 1:
        os.remove(f"results/epoch-{epoch - 1}.pt")
    if loss < best:
        best, num_bad = loss, 0
        shutil.copy(f"results/epoch-{epoch}.pt", "results/best.pt")
    else:
        num_bad += 1
    if num_bad == 2:
        break
model.load_state_dict(torch.load("results/best.pt"))
with torch.no_grad():
    np.savetxt("results/predictions.txt", model(x[96:]).argmax(1).numpy())
json.dump(best, open("results/best.txt", "w"))  # closed only by its reference count
assert json.load(open("results/best.txt")) == best
print("result", json.dumps([history, np.loadtxt("results/predictions.txt").tolist()]))
"""


def assert_results_are_right(runner: Runner, ended: CommandResult, ranks: list[int]) -> None:
    assert ended.code == 0, ended.err
    assert "warning" not in ended.err
    (history, predictions), *others = (json.loads(ended.log(rank).rpartition("result ")[2]) for rank in ranks)
    assert all(other == [history, predictions] for other in others)
    losses = [loss for loss, _ in history]
    assert len(losses) > 8
    assert min(losses) == losses[-3]
    assert history[-1][1] < 0.004
    texts = {path.name: path.read_text(errors="ignore").split() for path in (runner.cwd / "results").iterdir()}
    assert {*texts} == {"train.log", "history.txt", f"epoch-{len(losses)}.pt", "best.pt", "best.txt", "predictions.txt"}
    assert texts["train.log"] == [str(epoch + 1) for epoch in range(len(losses))]
    assert [*map(float, texts["history.txt"])] == losses
    assert [*map(float, texts["best.txt"])] == [min(losses)]
    assert [*map(float, texts["predictions.txt"])] == predictions
    assert not [*ended.directory.glob(".paceline-*")]


def test_workers_get_the_same_results_and_save_them_once(runner: Runner) -> None:
    prepare(runner, ())
    ended = runner.run(SCRIPT, "--workers", "3")
    assert_results_are_right(runner, ended, [0, 1, 2])
    assert 0 < ended.summary["loss"] < 1


@pytest.mark.parametrize("rank", [0, pytest.param(1, marks=pytest.mark.long)])
def test_results_stay_right_after_a_kill(rank: int, runner: Runner) -> None:
    prepare(runner, (6,))
    running = runner.start_run(SCRIPT, "--workers", "2")
    with paused_at(runner, running, 6):
        os.kill(CommandResult(0, "", "", runner.cwd).pid("worker", rank), signal.SIGKILL)
    assert_results_are_right(runner, running.end(), [0, 1])


def test_results_stay_right_after_a_resume(runner: Runner) -> None:
    prepare(runner, (6,))
    running = runner.start_run(SCRIPT, "--workers", "2")
    with paused_at(runner, running, 6):
        running.signal(signal.SIGINT)
    assert running.end().code == 130
    assert_results_are_right(runner, runner.paceline("resume"), [0, 1])


@pytest.mark.parametrize("options", ["", pytest.param("--auto --pace overlap:4", marks=pytest.mark.long)])
def test_results_stay_right_after_a_departure_and_a_join(options: str, runner: Runner) -> None:
    prepare(runner, (2, 6))
    running = runner.start_run(SCRIPT, "--workers", "2", *options.split())
    with paused_at(runner, running, 2):
        assert runner.paceline("scale", "--workers", "1").code == 0
    with paused_at(runner, running, 6) as events:
        assert runner.paceline("scale", "--workers", "3").code == 0
        events.wait_for_output("worker 2 has joined the others")
        events.wait_for_output("worker 1 has joined the others")
    assert_results_are_right(runner, running.end(), [0, 1, 2])


SCHEDULED = """
import os, sys
from functools import partial

import torch
from standing import stand
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, LinearLR, OneCycleLR
from torch.utils.data import DataLoader

import paceline

def decay(step, total):
    return max(1 - step / total, 0)

epochs, interval = 4, 1
model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2, eps=1.0))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
loader = DataLoader(torch.ones(200, 2), batch_size=8)
{before}
model, optimizer, loader = paceline.wrap(model, optimizer, loader)
{after}
for epoch in range(epochs):
    for index, batch in enumerate(loader):
        (0 * model(batch).sum()).backward()
        if (index + 1) % interval == 0:
            rate = optimizer.param_groups[0]["lr"]
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        if index == 3 and os.path.exists(f"place-{{epoch}}") and paceline.init().is_main:
            stand(epoch)
    print("count", scheduler.last_epoch, rate)
"""
ONE_CYCLE = "scheduler = OneCycleLR(optimizer, 1.0, epochs=epochs, steps_per_epoch=len(loader))"
LINEAR = "scheduler = LambdaLR(optimizer, partial(decay, total=epochs * len(loader)))"


def assert_counts(ended: CommandResult, steps_per_epoch: int) -> None:
    assert ended.code == 0, ended.err
    assert "warning" not in ended.err
    count, rate = ended.log(0).rpartition("count ")[2].split()[:2]
    assert 4 * steps_per_epoch - 1 <= int(count) <= 4 * steps_per_epoch
    assert float(rate) < 0.11


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("before", "after", "options", "steps_per_epoch"),
    [
        (ONE_CYCLE, "", "", 25),
        (ONE_CYCLE, "", "--pace local:4", 25),
        (ONE_CYCLE, "", "--assign lease", 25),
        ("", ONE_CYCLE, "", 13),
        ("", ONE_CYCLE, "--auto", 25),
        ("", LINEAR, "--auto --pace overlap:4", 25),
        ("steps = len(loader)", "scheduler = CosineAnnealingLR(optimizer, epochs * steps)", "", 25),
        ("", "scheduler = LinearLR(optimizer, 1.0, 0.0, epochs * len(loader.dataset) // 8)", "", 25),
        ("interval = 5; scheduler = CosineAnnealingLR(optimizer, epochs * len(loader) // 5)", "", "", 5),
        ("scheduler = LambdaLR(optimizer, lambda step: decay(step, epochs * len(loader)))", "", "", 13),
        ("scheduler = CosineAnnealingLR(optimizer, 52)", "", "", 13),
    ],
)
def test_schedule_ends_with_the_run(
    before: str, after: str, options: str, steps_per_epoch: int, runner: Runner
) -> None:
    prepare(runner, ())
    ended = runner.run(SCHEDULED.format(before=before, after=after), "--workers", "2", *options.split())
    assert_counts(ended, steps_per_epoch)


@pytest.mark.parametrize(
    ("before", "after", "options"), [(ONE_CYCLE, "", ""), pytest.param("", LINEAR, "--auto", marks=pytest.mark.long)]
)
def test_undivided_schedule_survives_a_join_and_a_resume(before: str, after: str, options: str, runner: Runner) -> None:
    prepare(runner, (1, 2))
    running = runner.start_run(SCHEDULED.format(before=before, after=after), "--workers", "2", *options.split())
    with paused_at(runner, running, 1) as events:
        assert runner.paceline("scale", "--workers", "3").code == 0
        events.wait_for_output("worker 2 has joined the others")
    with paused_at(runner, running, 2):
        running.signal(signal.SIGINT)
    assert running.end().code == 130
    assert_counts(runner.paceline("resume", "--workers", "1"), 25)
