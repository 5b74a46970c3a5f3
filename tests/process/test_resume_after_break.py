"""A run resumes from an epoch that one worker has left by ``break``, while another still trains in it."""

from __future__ import annotations

import shutil

import pytest

from tests.support.processes.runner import CommandResult, Runner

EPOCHS, BATCHES = 3, 16

# Worker 1 dies at the start of the second epoch. Its replacement waits until worker 0 has left that epoch.
SCRIPT = f"""
import itertools
import os
import signal
import sys

import torch
from torch.utils.data import DataLoader, IterableDataset

import paceline

class Endless(IterableDataset):
    def __iter__(self):
        return (torch.tensor([float(index)]) for index in itertools.count())

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
run = paceline.init()
while run.rank == 1 and os.path.islink("died") and not os.path.islink("left"):
    os.sched_yield()
data = Endless() if "stream" in sys.argv else torch.arange(100.0)[:, None]
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(data))
num_steps = 0
for epoch in range({EPOCHS}):
    for index, x in enumerate(loader):
        if index == {BATCHES}:
            break
        if (run.rank, epoch) == (1, 1) and not os.path.islink("died"):
            os.symlink("worker 1", "died")
            os.kill(os.getpid(), signal.SIGKILL)
        model(x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        num_steps += 1
    if epoch == 1 and not os.path.islink("left"):
        os.symlink("worker 0", "left")
run.barrier()
print(num_steps, schedule.last_epoch)
"""


def assert_counts_are_right(ended: CommandResult) -> None:
    assert ended.code == 0, ended.err
    own_steps, scheduler_steps = zip(*(map(int, ended.log(rank).split()[-2:]) for rank in range(2)), strict=True)
    assert own_steps[0] == EPOCHS * BATCHES
    assert own_steps[1] == EPOCHS * BATCHES or "lacks the state of worker 1" in ended.err
    assert max(scheduler_steps) == EPOCHS * BATCHES  # a scheduler follows the run only until its worker's last break


def train_and_rewind(runner: Runner, options: str, step: int, data: str = "tensor") -> CommandResult:
    options += " --workers 2" * ("--hosts" not in options)
    # Save no checkpoint before this step: while one is being written, the run may drop the next.
    options += f" --checkpoint-every {step} --keep-checkpoints 99 --check-first-step off"
    ended = runner.run(SCRIPT, *options.split(), args=[data])
    assert_counts_are_right(ended)
    assert (ended.directory / f"checkpoints/step-{step:08}").exists(), ended.err
    for path in ended.directory.glob("checkpoints/step-*"):
        if int(path.name.removeprefix("step-")) > step:
            shutil.rmtree(path)
    return ended


@pytest.mark.parametrize(
    ("options", "step", "data"),
    [
        pytest.param("--pace local:8", 40, "tensor", marks=pytest.mark.slow),
        pytest.param("--pace local:8", 32, "tensor", marks=pytest.mark.long),
        pytest.param("--pace overlap:8", 40, "tensor", marks=pytest.mark.long),
        pytest.param("--pace sync", 40, "stream", marks=pytest.mark.long),
        pytest.param("--hosts localhost:2", 40, "tensor", marks=pytest.mark.long),
        pytest.param("--assign lease", 40, "tensor", marks=pytest.mark.long),
        pytest.param("--assign lease", 32, "tensor", marks=pytest.mark.slow),
        pytest.param("--pace async", 24, "tensor", marks=pytest.mark.long),
        pytest.param("--pace async", 32, "tensor", marks=pytest.mark.long),
    ],
)
def test_no_worker_or_schedule_gains_steps(runner: Runner, options: str, step: int, data: str) -> None:
    """At synchronous paces, step 32 is worker 0's last before its ``break``. At step 40 it waits for the next epoch."""
    first = train_and_rewind(runner, options, step, data)
    num_steps = first.summary["steps"]
    resumed = runner.paceline("resume", "--json", "--steps", "999", str(first.directory))
    assert_counts_are_right(resumed)
    if "async" not in options:  # there, a worker's variables may be a step ahead of the checkpoint
        assert resumed.summary["steps"] == num_steps


@pytest.mark.long
@pytest.mark.parametrize("step", [32, 40])
def test_epoch_counts_in_resume_with_one_worker(runner: Runner, step: int) -> None:
    first = train_and_rewind(runner, "--pace sync", step)
    resumed = runner.paceline("resume", "--json", "--steps", "999", "--workers", "1", str(first.directory))
    assert resumed.code == 0, resumed.err
    assert resumed.summary["steps"] == step + BATCHES
    assert [event["epoch"] for event in resumed.events if event["type"] == "epoch"][-1] == EPOCHS
