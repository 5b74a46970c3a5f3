"""A run that was stopped in its last step trains nothing more after a resume, and ends its schedule."""

from __future__ import annotations

import re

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


# The time for snapshots is spent in the first epoch. Step 9 is the last before an evaluation.
EVALUATED_LOOP = """
held_out, short = run.wrap(torch.utils.data.DataLoader(range(4)), torch.utils.data.DataLoader(range(6)))
total, history = 0.0, []

def train(x):
    global total
    process_context.current_worker.script_loops.script_variables.time_budget.record_snapshot_cost(1000, 0)
    total += weight.item() * x.item()
    if run.step == int(os.environ.get("STOP", -1)):
        stop()
    if str(run.step) == os.environ.get("KILL") and run.rank == 0 and not os.path.exists("killed"):
        os.mkdir("killed")
        os.kill(os.getpid(), 9)
    step()

@torch.no_grad()
def evaluate():
    history.append(run.sum(sum(weight.item() + x.item() for x in held_out)))

for epoch in range(4):
{epoch}
print("result:", run.step, run.sum(total), history)
"""
EPOCHS = {
    "break": """
    for index, x in enumerate(loader):
        train(x)
        if index == 2:
            break
    evaluate()
    if run.finished:
        break
""",
    "next": """
    batches = iter(loader)
    for _ in range(3):
        train(next(batches))
    evaluate()
""",
    "two loaders": """
    few, many = iter(short), iter(loader)
    for _ in range(3):
        train(next(few) + next(many))
    evaluate()
""",
    "within": """
    for x in loader:
        train(x)
        if run.step % 3 == 0:
            evaluate()
""",
}


@pytest.mark.parametrize(
    ("shape", "options"),
    [
        pytest.param("break", "--workers 2", marks=pytest.mark.slow),
        pytest.param("next", "--workers 2 --pace local:3", marks=pytest.mark.long),
        pytest.param("two loaders", "--workers 2", marks=pytest.mark.long),
        pytest.param("within", "--workers 2", marks=pytest.mark.long),
        pytest.param("break", "--workers 2 --checkpoint-every 9", marks=pytest.mark.long),
        pytest.param("break", "--hosts localhost:2 --checkpoint-every 9", marks=pytest.mark.long),
    ],
)
def test_checkpoint_before_evaluation_needs_no_time_for_snapshots(shape: str, options: str, runner: Runner) -> None:
    script = SETUP + EVALUATED_LOOP.format(epoch=EPOCHS[shape])
    arguments = *options.split(), "--check-first-step", "off"
    (expected,) = re.findall("result:.*", runner.run(script, *arguments).out)
    if "--checkpoint-every" not in options:
        assert runner.start_run(script, *arguments, STOP="8").end().code == 130
    ended = runner.paceline("resume", *["--steps", "99"] * ("--checkpoint-every" in options))
    assert "continues after step 9," in ended.out + ended.err
    assert (expected in ended.out, "may differ" in ended.out + ended.err) == (True, False), ended.out + ended.err


@pytest.mark.parametrize(
    ("shape", "options", "origin"),
    [
        pytest.param("break", "--workers 1", "start", marks=pytest.mark.slow),
        pytest.param("within", "--workers 2 --checkpoint-every 7", "checkpoint of step 7", marks=pytest.mark.long),
        pytest.param(
            "break", "--hosts localhost:2 --checkpoint-every 7", "checkpoint of step 7", marks=pytest.mark.long
        ),
    ],
)
def test_kill_without_time_for_snapshots_returns_to_checkpoint(
    shape: str, options: str, origin: str, runner: Runner
) -> None:
    script = SETUP + EVALUATED_LOOP.format(epoch=EPOCHS[shape]) + "assert history  # so it is not only printed"
    arguments = *options.split(), "--check-first-step", "off"
    (expected,) = re.findall("result:.*", runner.run(script, *arguments).out)
    ended = runner.start_run(script, *arguments, KILL="10").end()
    text = ended.out + ended.err
    assert f"the run continues from the {origin}" in text
    assert (ended.code, expected in ended.out, "may differ" in text) == (0, True, False), text


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "stop"),
    [("--pace async", {"STOP": "8"}), ("--steps 9 --checkpoint-every 9", {})],
    ids=["async", "steps"],
)
def test_stop_before_evaluation_loses_no_epoch(options: str, stop: dict[str, str], runner: Runner) -> None:
    script = SETUP + EVALUATED_LOOP.format(epoch=EPOCHS["break"])
    runner.start_run(script, *options.split(), "--workers", "1", "--check-first-step", "off", **stop).end()
    ended = runner.paceline("resume", "--steps", "99")
    assert re.search(r"result: 12 .* \[18.0, 30.0, 42.0, 54.0\]", ended.out), ended.out + ended.err


# The time for snapshots is spent in the third epoch, and the worker dies in the sixth.
SHORT_EPOCHS = """
best = 0.0
for epoch in range(8):
    for x in loader:
        loss = weight * 1
        step()
        if run.step == 42 and not os.system("mkdir killed"):
            os.kill(os.getpid(), 9)
    if epoch == 2:
        process_context.current_worker.script_loops.script_variables.time_budget.record_snapshot_cost(1000, 0)
    {after_epoch}
print("result:", run.step, best)
"""
KEEP_BEST = "if best < weight.item() <= 40: best = weight.item()"


@pytest.mark.long
@pytest.mark.parametrize(
    ("after_epoch", "best"), [("print(loss.item())", 0.0), (KEEP_BEST, 40.0)], ids=["print", "best"]
)
def test_kill_in_short_epochs_repeats_steps_only_if_needed(after_epoch: str, best: float, runner: Runner) -> None:
    ended = runner.run(
        SETUP + SHORT_EPOCHS.format(after_epoch=after_epoch), "--workers", "1", "--check-first-step", "off"
    )
    text = ended.out + ended.err
    assert f"result: 64 {best}" in ended.out, text
    assert ("continues from the start" in text, "may differ" in text) == (bool(best), False), text
