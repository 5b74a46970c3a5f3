"""What a restarted script does again while it catches up changes no result. The oracle is the uninterrupted run."""

from __future__ import annotations

import pytest

from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import CommandResult, Runner

TOP = """
import copy, os, signal, sys
import torch
from torch.utils.data import DataLoader, TensorDataset
import paceline

run = paceline.init()
model = torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
loader = DataLoader(TensorDataset(torch.randn(24, 2)), batch_size=4, shuffle=True)
model, optimizer, loader = run.wrap(model, optimizer, loader)

def train(x):
    loss = model(x).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if sys.argv[1:] == [str(run.step)] and not os.path.exists("died"):
        os.close(os.open("died", os.O_CREAT))
        os.kill(os.getpid(), signal.SIGKILL)

def show(*more):
    values = [value.tolist() for value in model.state_dict().values()]
    print(values, optimizer.param_groups[0]["betas"], run.step, *more)
"""
RELOADING = """
for epoch in range(5):
    for (x,) in loader:
        train(x)
    if epoch == 0:
        best = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    if epoch in (1, 3):
        model.load_state_dict(best[0])
        optimizer.load_state_dict(copy.deepcopy(best[1]))
    with torch.no_grad():
        model[1].weight.mul_(0.5)
show()
"""
CALLING_NEXT = """
steps = len(loader)
for epoch in range(4):
    batches = iter(loader)
    for _ in range(steps):
        train(*next(batches))
show()
"""
PEEKING = """
(fixed,) = next(iter(loader))
for epoch in range(4):
    for (x,) in loader:
        train(x)
show(fixed.tolist())
"""
WITH_HISTORY = """
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)
kept = run.keep(history=[])
for epoch in range(5):
    for (x,) in loader:
        train(x)
    plateau.step(1.0 - 0.5 * (run.step == 6))
    kept.history.append(run.step)
show(kept.history, plateau.best, optimizer.param_groups[0]["lr"])
"""


def last_output_line(ended: CommandResult) -> str:
    assert ended.code == 0, ended.err
    return ended.log(0).splitlines()[-1]


@pytest.mark.parametrize(
    ("script", "step", "options"),
    [
        pytest.param(RELOADING, 15, "--workers 1", id="reloading", marks=pytest.mark.slow),
        pytest.param(RELOADING, 18, "--workers 1", id="reloading-at-the-end-of-an-epoch", marks=pytest.mark.long),
        pytest.param(RELOADING, 8, "--hosts localhost:2", id="reloading-remote", marks=pytest.mark.long),
        pytest.param(CALLING_NEXT, 15, "--workers 1", id="next", marks=pytest.mark.long),
        pytest.param(PEEKING, 3, "--workers 1", id="look-in-the-first-epoch", marks=pytest.mark.long),
        pytest.param(PEEKING, 15, "--workers 1", id="look", marks=pytest.mark.long),
    ],
)
def test_resumed_script_matches_uninterrupted_run(script: str, step: int, options: str, runner: Runner) -> None:
    expected = last_output_line(runner.run(TOP + script, *options.split()))
    first = runner.run(TOP + script, *options.split(), "--checkpoint-every", str(step), "--steps", str(step))
    assert last_output_line(resume_run(runner, first, "--steps", "99")) == expected


@pytest.mark.long
@pytest.mark.parametrize(
    ("script", "step"),
    [(RELOADING, 15), (RELOADING, 18), (CALLING_NEXT, 15), (PEEKING, 3), (WITH_HISTORY, 15)],
    ids=["reloading", "reloading-at-the-end-of-an-epoch", "next", "look", "history"],
)
def test_sole_worker_replacement_matches_uninterrupted_run(script: str, step: int, runner: Runner) -> None:
    """Batch norm is the first layer, so its statistics do not depend on the weights with which batches are replayed."""
    expected = last_output_line(runner.run(TOP + script, "--workers", "1"))
    assert last_output_line(runner.run(TOP + script, "--workers", "1", args=[str(step)])) == expected
    assert (runner.cwd / "died").exists()


@pytest.mark.long
def test_new_worker_dummy_batch_is_excluded_from_sums(runner: Runner) -> None:
    script = """
counts = []
for epoch in range(3):
    seen = 0
    for (x,) in loader:
        train(x)
        seen += len(x)
    counts.append(run.sum(seen))
print(counts)
"""
    first = runner.run(TOP + script, "--workers", "1", "--checkpoint-every", "12", "--steps", "12")
    assert last_output_line(resume_run(runner, first, "--workers", "2", "--steps", "99")) == "[24, 24, 24]"
