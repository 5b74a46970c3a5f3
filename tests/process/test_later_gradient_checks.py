"""The comparison with one process is repeated in later epochs, and a run that loses it says so."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

SCRIPT = """
import os
import signal
import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

kind = sys.argv[1]
torch.manual_seed(0)
x = torch.randn(64, 3)
data = TensorDataset(x, x.sum(1) + (kind != "converges") * torch.randn(64))
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.3 if kind == "converges" else 0.01)
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(data, 8, shuffle=True))
if kind == "killed" and run.rank == 0 and not os.path.exists("killed"):
    open("killed", "w").close()
    os.kill(os.getpid(), signal.SIGKILL)
for epoch in range(21 if kind == "converges" else 6):
    model.train(kind != "eval mode")
    for inputs, targets in loader:
        model.train()
        errors = model(inputs)[:, 0] - targets
        loss = errors.square().mean()
        if kind == "at once" or (epoch >= 3 and kind != "converges"):
            losses = {"sum": errors.square().sum(), "other mean": errors.abs().mean()}
            loss = losses.get(kind, errors.square().topk(len(errors) // 2).values.mean())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
print("weights", model.weight.tolist())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("hardest", "compares the samples of a batch"),
        pytest.param("eval mode", "compares the samples of a batch", marks=pytest.mark.long),
        pytest.param("sum", "the loss is a sum", marks=pytest.mark.long),
    ],
)
def test_loss_that_stops_being_mean_is_reported(kind: str, message: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", args=[kind])
    (text,) = [event["text"] for event in ended.events if event.get("kind") == "alarm"]
    assert (ended.code, text.startswith("warning: in epoch "), message in text) == (0, True, True)


@pytest.mark.long
def test_hardest_sample_loss_is_detected_at_first_step(runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", "--check-first-step", "error", args=["at once"])
    assert (ended.code, "compares the samples of a batch" in ended.err) == (3, True)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["other mean", "converges"])
def test_later_checks_of_mean_loss_are_silent_and_harmless(kind: str, runner: Runner) -> None:
    checked = runner.run(SCRIPT, "--workers", "2", args=[kind])
    assert not [event for event in checked.events if event.get("kind") in ("alarm", "unchecked")]
    unchecked = runner.run(SCRIPT, "--workers", "2", "--check-first-step", "off", args=[kind])
    first, second = (ended.out.partition("weights")[2].splitlines()[0] for ended in (checked, unchecked))
    assert first == second


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "code"),
    [
        (["--check-first-step", "error"], 3),
        pytest.param(
            ["--check-first-step", "error", "--restarts", "0", "--min-workers", "1"], 3, marks=pytest.mark.long
        ),
        pytest.param([], 0, marks=pytest.mark.long),
    ],
)
def test_worker_0_loss_before_check_is_reported(options: list[str], code: int, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--workers", "2", *options, args=["killed"])
    assert ended.code == code
    reported = ended.err if code else str(ended.events)  # without `error`, a skipped check is only logged
    assert "worker 0 was lost before it had compared" in reported
