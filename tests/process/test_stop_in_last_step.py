"""A run that was stopped in its last step trains nothing more after a resume, and ends its schedule."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

SETUP = """
import os, torch, paceline
from paceline.core.process import process_context
from paceline.protocol.messages import Interrupt

weight = torch.nn.Parameter(torch.zeros(()))
run = paceline.init()
optimizer, loader = run.wrap(torch.optim.SGD([weight], lr=1), torch.utils.data.DataLoader(range(8)))

def step():
    optimizer.zero_grad()
    (-weight).backward()
    optimizer.step()

def wait_until(condition):
    while not (condition() or process_context.current_context.resume_checkpoint):
        os.sched_yield()

def wait_for_stop():
    wait_until(lambda: process_context.current_context.run_state.is_interrupted)

def stop():
    if not process_context.current_context.resume_checkpoint:
        process_context.current_context.channel.send(Interrupt(1))
        wait_for_stop()
"""
COUNTED_LOOP = """
batches = iter(())
for iteration in range(24):
    try:
        next(batches)
    except StopIteration:
        batches = iter(loader)
        next(batches)
    if iteration == 8:
        process_context.current_worker.script_loops.script_variables.time_budget.record_snapshot_cost(1000, 0)
    if iteration == 23:
        stop()
    step()
assert weight.item() == 24, weight
"""
# Worker 0 takes at least four steps of each epoch, but only one of the last.
LEASED_LOOP = """
scheduler = run.wrap(torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1))
for epoch in range(3):
    for index, _ in enumerate(loader):
        if run.rank == 1:
            wait_until(lambda: os.path.exists(f"stepped-{epoch}"))
        step()
        scheduler.step()
        if run.rank == 0 and (epoch == 2 or index == 3):
            open(f"stepped-{epoch}", "w").close()
        if (epoch, run.rank) == (2, 0):
            wait_for_stop()
        if (epoch, index) == (2, 6):
            stop()
print("scheduler:", scheduler.last_epoch)
"""
OPTIONS = "--pace", "async", "--check-first-step", "off"


@pytest.mark.slow
def test_counted_loop_trains_no_further_after_time_budget_is_spent(runner: Runner) -> None:
    stopped = runner.run(SETUP + COUNTED_LOOP, *OPTIONS, "--workers", "1", "--assign", "round_robin")
    assert stopped.code == 130, stopped.err
    ended = runner.paceline("resume")
    assert ended.code == 0, ended.out + ended.err


@pytest.mark.slow
def test_leased_schedule_ends_on_worker_that_gets_no_more_batches(runner: Runner) -> None:
    stopped = runner.run(SETUP + LEASED_LOOP, *OPTIONS, "--workers", "2")
    assert stopped.code == 130, stopped.err
    ended = runner.paceline("resume")
    assert "scheduler: 12" in ended.out, ended.out + ended.err
