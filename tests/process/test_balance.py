"""Batches of unequal size (``--balance``), while workers die and runs are resumed: each sample counts once an epoch."""

from __future__ import annotations

import json
import signal

import pytest

from tests.support.processes.pause_points import paused_at, prepare
from tests.support.processes.runner import CommandResult, Runner

# Worker 2 may die in the second epoch, when sizes have changed. Later in this epoch, worker 0 may stand still.
# An average scales the counts, so the script marks one element for each rank, process, visit, epoch and sample.
SCRIPT = """
import json
import os
import signal
import sys
import time

import torch
from standing import stand

import paceline
from paceline.core.data import load_balancing

load_balancing.MIN_MEASUREMENT_S = 0.0  # sizes change in the first epoch
dies, stands = (word in sys.argv for word in ("dies", "stands"))
run = paceline.init()
marks = torch.nn.Parameter(torch.zeros(3, 3, 2, 3, 600))
with open(f"starts-{run.rank}", "a") as file:
    os.environ["PROCESS"] = str(file.tell())  # a variable would be restored
    file.write(".")
optimizer = torch.optim.SGD([marks], lr=1.0)
loader = torch.utils.data.DataLoader(range(600), 4, shuffle=True)
optimizer, loader = run.wrap(optimizer, loader)
for epoch in range(3):
    for step, numbers in enumerate(loader):
        if dies and run.rank == 2 and (epoch, step) == (1, 10) and not (run.directory / "died").exists():
            (run.directory / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if dies and run.rank == 2 and epoch == 1 and 0 < step < 8:
            with open("last-period", "a") as file:
                print(*numbers.tolist(), file=file)
        if stands and run.is_main and (epoch, step) == (1, 20):
            stand(1)
        time.sleep(0.005 * len(numbers) * (run.rank == 1))  # a slow machine
        marks.grad = torch.zeros_like(marks)
        process = int(os.environ["PROCESS"])
        is_second_visit = marks[run.rank, process, 0, epoch, numbers] != 0
        marks.grad[run.rank, process, is_second_visit.long(), epoch, numbers] = 1.0
        optimizer.step()
if run.is_main:
    (run.directory / "counts.json").write_text(json.dumps(marks.count_nonzero((0, 1, 2)).tolist()))
"""
OPTIONS = ["--workers", "3", "--balance", "--check-first-step", "off", "--pace"]
pytestmark = pytest.mark.parametrize("pace", ["sync", "local:8", "overlap:8"])


def check(first: CommandResult, ended: CommandResult, pace: str) -> None:
    assert ended.code == 0, ended.err
    counts = json.loads((ended.directory / "counts.json").read_text())
    if pace.startswith("overlap") and (path := ended.cwd / "last-period").exists():
        # The dead worker had sent only some fragments of these samples' steps.
        for sample in map(int, path.read_text().split()):
            counts[1][sample] = max(counts[1][sample], 1)
    assert counts == [[1] * 600] * 3
    assert any("balance: worker 1 is" in event.get("text", "") for event in first.events)


@pytest.mark.long
@pytest.mark.parametrize("options", [[], ["--restarts", "0", "--min-workers", "1"]])
def test_balance_counts_each_sample_once_after_kill(options: list[str], pace: str, runner: Runner) -> None:
    """It is replaced, or the others train on its batches."""
    prepare(runner, [])
    ended = runner.run(SCRIPT, *OPTIONS, pace, *options, args=["dies"])
    check(ended, ended, pace)


@pytest.mark.long
@pytest.mark.parametrize("then", ["", "--workers 2"])
@pytest.mark.parametrize("dies", ["lives", "dies"])
def test_balance_counts_each_sample_once_after_resume(dies: str, then: str, pace: str, runner: Runner) -> None:
    prepare(runner, [1])
    running = runner.start_run(SCRIPT, *OPTIONS, pace, "--restarts", "0", "--min-workers", "1", args=[dies, "stands"])
    with paused_at(runner, running, 1) as events:
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    first = running.end()
    assert first.code == 130, first.err
    check(first, runner.paceline("resume", "--json", str(first.directory), *then.split()), pace)
