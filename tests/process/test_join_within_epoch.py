"""A worker that joins within an epoch trains on a share of that epoch, and each sample still counts once."""

from __future__ import annotations

import json
import os
import signal

import pytest

from tests.support.processes.kills import COUNTING_MODULE
from tests.support.processes.pause_points import paused_at, prepare
from tests.support.processes.runner import CommandResult, Runner, RunningCommand

pytestmark = pytest.mark.slow

SAMPLES, EPOCHS = 1500, 2
BEFORE_JOIN, AFTER_JOIN = 1, 2

# Worker 0 pauses twice in the first epoch: early, and when worker 2 has reached its tenth batch.
SCRIPT = f"""
import json
import os
import sys
import time

import torch
from counting import job, mark
from standing import stand

import paceline

run = paceline.init()
counts, optimizer, loader = job({SAMPLES}, size=6 if "unequal" in sys.argv else 1, shuffle=True)
if "list" in sys.argv:
    loader = list(job({SAMPLES}, size=1)[2])
optimizer.param_groups[0]["lr"] = 1.0  # for the scheduler; this optimizer only counts
optimizer, loader, validation = run.wrap(optimizer, loader, job(30, size=1)[2])
open(f"pid-{{run.rank}}", "w").write(str(os.getpid()))
iteration, schedule = 0, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1.0)
for epoch in range({EPOCHS}):
    for index, (numbers,) in enumerate(loader):
        is_last = index + 1 == len(loader)
        mark(counts, numbers)
        if "unequal" in sys.argv and not epoch:
            time.sleep(len(numbers) * (0.04 if run.rank == 1 else 0.01))  # stands for computing
        if (epoch, run.rank, index) == (0, 0, 30 if "unequal" in sys.argv else 3):
            stand({BEFORE_JOIN})
        if (epoch, run.rank, index) == (0, 2, 25 if "unequal" in sys.argv else 10):
            open("has-trained", "w").close()
        if run.rank == 0 and os.path.exists("has-trained"):
            stand({AFTER_JOIN})
        optimizer.step()
        iteration += 1
        schedule.step()
        if "evaluate" in sys.argv and index % 100 == 50:
            with torch.no_grad():
                assert run.sum(sum(len(numbers) for (numbers,) in validation)) == 30
    assert is_last
    if "compare" in sys.argv and not epoch:
        assert run.step - iteration in (0, 1), "a worker with a shorter shard misses the last step"
        assert schedule.last_epoch == run.step
    if "schedule" in sys.argv:
        assert len(set(run.gather([schedule.last_epoch, iteration]))) == 1
if run.is_main:
    (run.directory / "counts.json").write_text(json.dumps(counts.detach().tolist()))
"""


def start_and_add_worker(runner: Runner, *options: str, args: tuple[str, ...] = ()) -> RunningCommand:
    runner.write("counting.py", COUNTING_MODULE)
    prepare(runner, (BEFORE_JOIN, AFTER_JOIN))
    running = runner.start_run(SCRIPT, "--workers", "2", *options, args=args)
    with paused_at(runner, running, BEFORE_JOIN) as events:
        assert runner.paceline("scale", "--workers", "3").code == 0
        events.wait_for_output("worker 2 has joined the others")
    return running


def assert_each_sample_counted_once(ended: CommandResult) -> None:
    assert ended.code == 0, ended.err
    assert json.loads((ended.directory / "counts.json").read_text()) == [EPOCHS] * SAMPLES


@pytest.mark.parametrize(
    "options",
    [
        "--pace sync",
        pytest.param("--pace sync --servers 1", marks=pytest.mark.long),
        pytest.param("--pace bounded:1", marks=pytest.mark.long),
    ],
)
def test_added_worker_trains_in_the_current_epoch(options: str, runner: Runner) -> None:
    """At ``sync`` it also continues the others' count of iterations, and their schedule."""
    running = start_and_add_worker(runner, *options.split(), args=("compare",) if "sync" in options.split() else ())
    with paused_at(runner, running, AFTER_JOIN):
        pass
    assert_each_sample_counted_once(running.end())


@pytest.mark.long
@pytest.mark.parametrize("restarts", ["0", "1"])
@pytest.mark.parametrize("rank", [1, 2])
def test_death_after_a_join_loses_no_sample(rank: int, restarts: str, runner: Runner) -> None:
    running = start_and_add_worker(runner, "--max-restarts", restarts, "--min-workers", "1")
    with paused_at(runner, running, AFTER_JOIN):
        os.kill(int((runner.cwd / f"pid-{rank}").read_text()), signal.SIGKILL)
    assert_each_sample_counted_once(running.end())


@pytest.mark.long
@pytest.mark.parametrize("workers", ["2", "3"])
def test_resume_after_a_join_loses_no_sample(workers: str, runner: Runner) -> None:
    running = start_and_add_worker(runner)
    with paused_at(runner, running, AFTER_JOIN):
        running.signal(signal.SIGINT)
    assert not (running.end().directory / "counts.json").exists()
    assert_each_sample_counted_once(runner.paceline("resume", "--workers", workers, "--json"))


@pytest.mark.long
@pytest.mark.parametrize("stops", [False, True])
def test_balanced_batches_count_once_through_join_death_and_resume(stops: bool, runner: Runner) -> None:
    running = start_and_add_worker(runner, "--balance", "--max-restarts", "0", "--min-workers", "1", args=("unequal",))
    with paused_at(runner, running, AFTER_JOIN) as events:
        events.wait_for_output("balance: worker 1 is")
        os.kill(int((runner.cwd / "pid-1").read_text()), signal.SIGKILL)
        if stops:
            running.signal(signal.SIGINT)
    ended = running.end()
    assert_each_sample_counted_once(runner.paceline("resume", "--json") if stops else ended)


@pytest.mark.long
def test_evaluation_within_the_epoch_of_a_join_reads_each_sample_once(runner: Runner) -> None:
    running = start_and_add_worker(runner, args=("evaluate",))
    with paused_at(runner, running, AFTER_JOIN):
        pass
    assert_each_sample_counted_once(running.end())


@pytest.mark.long
def test_worker_that_cannot_get_a_share_says_when_it_trains(runner: Runner) -> None:
    """Meanwhile, the others' evaluations leave no shard to it. Afterwards its scheduler is at their step."""
    ended = start_and_add_worker(runner, args=("list", "evaluate", "schedule")).end()
    assert "worker 2 gets no batches before epoch 2, since the loader is no plain DataLoader" in str(ended.events)
    assert_each_sample_counted_once(ended)
