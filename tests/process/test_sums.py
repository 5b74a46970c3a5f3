"""Scripts that stop by a validation loss: all workers decide alike, whoever dies or comes back."""

from __future__ import annotations

import os

import pytest

from tests.support.processes.resumes import interrupt_run, resume_run
from tests.support.processes.runner import CommandResult, Runner

# Each worker's loss is best in another epoch. Ends with what the script has decided by.
SCRIPT = """
import os
import signal
import sys

import torch
from standing import stand
from torch.utils.data import DataLoader, TensorDataset

import paceline

where, stop_at = sys.argv[1], int(sys.argv[2])


def may_die(here):
    if here == where and run.rank == 1 and epoch == 2:
        try:
            os.close(os.open("died", os.O_CREAT | os.O_EXCL))
        except FileExistsError:
            return
        os.kill(os.getpid(), signal.SIGKILL)


run = paceline.init()
weight = torch.nn.Parameter(torch.zeros((), dtype=torch.float64))
optimizer = torch.optim.SGD([weight], lr=1.0)
train, valid = (DataLoader(TensorDataset(torch.arange(float(count))), batch_size=2) for count in (40, 20))
optimizer, train, valid = run.wrap(optimizer, train, valid)
best, worse, seen = 9.0, 0, []
for epoch in range(50):
    trained = 0.0
    for number, (x,) in enumerate(train):
        (weight * x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        trained += run.sum(len(x))
        if number == 4:
            may_die("training")
        if run.step == stop_at and run.is_main:
            stand(stop_at)
    with torch.no_grad():
        total, each = 0.0, 0.0
        for number, (x,) in enumerate(valid):
            total += x.sum().item()
            each += run.sum(x.sum().item())
            if number == 2:
                may_die("evaluating")
    may_die("deciding")
    total, loss = run.sum(total), run.mean(abs(epoch - 4.0) + 2 * run.rank)
    seen.append((total, each, loss))
    best, worse = (loss, 0) if loss < best else (best, worse + 1)
    if worse == 2:
        break
print("decided", seen, flush=True)
"""
EPOCHS = [(190.0, 190.0, abs(epoch - 4.0) + 1) for epoch in range(7)]


def decisions(ended: CommandResult) -> list[str]:
    assert ended.code == 0, ended.err
    return [ended.log(rank).splitlines()[-1] for rank in range(2)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("pace", "where"),
    [
        (pace, where)
        for pace in ("sync", "async", "quorum:2", "local:4")
        for where in ("training", "evaluating", "deciding")
    ],
)
def test_restarted_worker_decides_like_other_workers(pace: str, where: str, runner: Runner) -> None:
    runner.write("standing.py", "def stand(step): pass")
    ended = runner.run(SCRIPT, "--pace", pace, args=[where, "0"])
    assert decisions(ended) == [f"decided {EPOCHS}"] * 2
    assert (ended.cwd / "died").exists()


@pytest.mark.long
def test_resume_after_worker_loss_repeats_decisions(runner: Runner) -> None:
    first = interrupt_run(runner, SCRIPT, args=["evaluating", "45"], place=45)
    assert (first.cwd / "died").exists()
    assert decisions(resume_run(runner, first)) == [f"decided {EPOCHS}"] * 2


# Processes of 60 epochs die up to two milliseconds after they drew their lot: in a sum, a step, or where they wait.
DYING = """
import os
import random
import signal
import sys
import threading
import time

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline


def may_die():
    # At most ten kills, one per process. Record them as symlinks: a replay ignores renames and redirects writes.
    taken = f"lots/{os.getpid()}"
    if random.SystemRandom().random() < 0.02 and not os.path.islink(taken) and len(os.listdir("lots")) < 10:
        os.symlink("taken", taken)
        delay = random.SystemRandom().random() * 0.002
        threading.Thread(target=lambda: (time.sleep(delay), os.kill(os.getpid(), signal.SIGKILL)), daemon=True).start()


run = paceline.init()
weight = torch.nn.Parameter(torch.zeros((), dtype=torch.float64))
optimizer = torch.optim.SGD([weight], lr=1.0)
train, valid = (DataLoader(TensorDataset(torch.arange(float(count)))) for count in (18, 12))
optimizer, train, valid = run.wrap(optimizer, train, valid)
seen = []
for epoch in range(60):
    for (x,) in train:
        (weight * x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        may_die()
        run.mean(1.0)
    each = 0.0
    with torch.no_grad():
        for (x,) in valid:
            may_die()
            each += run.sum(float(x))
    may_die()
    seen.append((each, *run.sum(epoch * run.rank, 0.1 * run.rank)))
    may_die()
print("decided", seen, flush=True)
"""


@pytest.mark.long
@pytest.mark.parametrize("pace", ["sync", "async", "quorum:2", "local:4"])
def test_sums_agree_under_random_kills(pace: str, runner: Runner) -> None:
    (runner.cwd / "lots").mkdir()
    ended = runner.run(DYING, "--workers", "3", "--restarts", "99", "--pace", pace)
    assert sum("another takes its place" in event.get("text", "") for event in ended.events) > 5
    expected = [(66.0, 3 * epoch, 0.1 + 0.2) for epoch in range(60)]
    assert decisions(ended) == [f"decided {expected}"] * 2


DIFFERENT_EPOCHS = """
import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

run = paceline.init()
weight = torch.nn.Parameter(torch.zeros(()))
optimizer = torch.optim.SGD([weight], lr=1.0)
optimizer, loader = run.wrap(optimizer, DataLoader(TensorDataset(torch.ones(40)), batch_size=4))
for epoch in range(9):
    for (x,) in loader:
        (weight * x).mean().backward()
        optimizer.step()
    if epoch == run.rank:  # a decision of its own
        break
print("epochs of all", run.sum(epoch))
"""


@pytest.mark.long
def test_workers_exiting_in_different_epochs_report_positions(runner: Runner) -> None:
    ended = runner.run(DIFFERENT_EPOCHS)
    assert ended.code == 3
    assert "worker 0: run.sum at train.py:17; worker 1: optimizer.step at train.py:14\n" in ended.error


AFTER_EACH_EPOCH = """
import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

weight = torch.nn.Parameter(torch.zeros(()))
run = paceline.init()
optimizer, loader = run.wrap(torch.optim.SGD([weight], lr=1.0), DataLoader(TensorDataset(torch.ones(16)), batch_size=2))
seen = []
for epoch in range(4):
    for _ in loader:
        weight.grad = torch.ones(())
        optimizer.step()
    seen.append(run.sum(-weight.item()))
print("seen", seen)
"""


@pytest.mark.long
@pytest.mark.parametrize("end", [("--epochs", "2"), ("--steps", "6")])
def test_resume_after_end_computes_new_sums(end: tuple[str, str], runner: Runner) -> None:
    """The script has gone on to its own end, and has called ``run.sum`` for epochs that were not trained."""
    first = runner.run(AFTER_EACH_EPOCH, "--workers", "2", "--checkpoint-every", "2", *end)
    ended = resume_run(runner, first, end[0], "99")
    assert ended.code == 0, ended.err
    assert ended.log(0).splitlines()[-1] == "seen [8.0, 16.0, 24.0, 32.0]"


ADDED_IN_EVALUATION = """
import os, subprocess, sys

import torch

import paceline

weight = torch.nn.Parameter(torch.zeros(()))
run = paceline.init()
optimizer, loader = run.wrap(torch.optim.SGD([weight], lr=0.1), list(torch.ones(6, 2)))
for epoch in range(3):
    for x in loader:
        (weight * x).mean().backward()
        optimizer.step()
    if (epoch, run.rank) == (0, 0):
        subprocess.run([sys.executable, "-m", "paceline", "scale", str(run.directory), "--workers", "2"], check=True)
        open("has-come").close()
    if (epoch, run.rank) == (0, 1):
        open("has-come", "w").close()
    print(f"sum {epoch}: {run.sum(10 + run.rank)}", file=open(f"sums-{run.rank}", "a"), flush=True)
"""


@pytest.mark.slow
def test_worker_added_during_evaluation_waits_for_sum(runner: Runner) -> None:
    os.mkfifo(runner.cwd / "has-come")
    ended = runner.run(ADDED_IN_EVALUATION, "--workers", "1")
    assert ended.code == 0, ended.err
    first, added = ((runner.cwd / f"sums-{rank}").read_text() for rank in range(2))
    assert first.startswith("sum 0: 10\n")
    assert added == first
