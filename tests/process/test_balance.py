"""Batches of unequal size (``--balance``), while workers die and runs are resumed: each sample counts once an epoch."""

from __future__ import annotations

import json
import signal

import pytest

from tests.support.processes.kills import COUNTING_MODULE
from tests.support.processes.pause_points import paused_at, prepare
from tests.support.processes.runner import CommandResult, Runner

# Worker 2 may die in the second epoch, when sizes have changed. Later in this epoch, worker 0 may stand still.
SCRIPT = """
import json
import os
import signal
import sys

from counting import job, mark
from standing import stand

import paceline
from paceline.core.data import load_balancing

load_balancing.MIN_MEASUREMENT_S = 0.0  # sizes change in the first epoch
dies, stands = (word in sys.argv for word in ("dies", "stands"))
run = paceline.init()
counts, optimizer, loader = job(600, shuffle=True)
optimizer, loader = run.wrap(optimizer, loader)
for epoch in range(3):
    for step, (numbers,) in enumerate(loader):
        if dies and run.rank == 2 and (epoch, step) == (1, 10) and not (run.directory / "died").exists():
            (run.directory / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if stands and run.is_main and (epoch, step) == (1, 20):
            stand(1)
        mark(counts, numbers)
        optimizer.step()
if run.is_main:
    (run.directory / "counts.json").write_text(json.dumps(counts.detach().tolist()))
"""
OPTIONS = ["--workers", "3", "--balance", "--slow", "1:20x"]


def check(first: CommandResult, ended: CommandResult) -> None:
    assert ended.code == 0, ended.err
    assert json.loads((ended.directory / "counts.json").read_text()) == [3] * 600
    assert any("balance: worker 1 is" in event.get("text", "") for event in first.events)


@pytest.mark.long
@pytest.mark.parametrize("options", [[], ["--restarts", "0", "--min-workers", "1"]])
def test_balance_counts_each_sample_once_after_kill(options: list[str], runner: Runner) -> None:
    """It is replaced, or the others train on its batches."""
    runner.write("counting.py", COUNTING_MODULE)
    prepare(runner, [])
    ended = runner.run(SCRIPT, *OPTIONS, *options, args=["dies"])
    check(ended, ended)


@pytest.mark.long
@pytest.mark.parametrize("then", ["", "--workers 2"])
@pytest.mark.parametrize("dies", ["lives", "dies"])
def test_balance_counts_each_sample_once_after_resume(dies: str, then: str, runner: Runner) -> None:
    runner.write("counting.py", COUNTING_MODULE)
    prepare(runner, [1])
    running = runner.start_run(SCRIPT, *OPTIONS, "--restarts", "0", "--min-workers", "1", args=[dies, "stands"])
    with paused_at(runner, running, 1) as events:
        running.signal(signal.SIGINT)
        events.wait_for_output("stopping after this step")
    first = running.end()
    assert first.code == 130, first.err
    check(first, runner.paceline("resume", "--json", str(first.directory), *then.split()))
