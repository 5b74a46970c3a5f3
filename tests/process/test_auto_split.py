"""With ``--auto``, the workers take the steps of ``python train.py``, whoever joins, leaves or dies."""

from __future__ import annotations

import json
import os
import signal
from collections import Counter

import pytest

from tests.support.processes.pause_points import paused_at, prepare
from tests.support.processes.runner import Runner

pytestmark = pytest.mark.slow

SAMPLES, EPOCHS, STEPS = 721, 2, 61  # the last batch has one sample

SCRIPT = f"""
import json
import os
import sys
import time

import torch
from standing import stand
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import paceline

kind = sys.argv[1]
torch.manual_seed(0)
x = torch.randn({SAMPLES}, 6, dtype=torch.float64)
data = TensorDataset(torch.arange({SAMPLES}), x, x[:, :3].argmax(1))
middle = {{"batch norm": nn.BatchNorm1d(8), "dropout": nn.Dropout(0.1)}}.get(kind, nn.Tanh())
model = nn.Sequential(nn.Linear(6, 8), middle, nn.Linear(8, 3)).double()
run = paceline.init()
size = {{"tiny": 2, "sized": 12 // run.num_workers if kind == "sized" else 0}}.get(kind, 12)
loader = DataLoader(data, size, drop_last=kind in ("batch norm", "squeezed"))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
model, optimizer, loader = run.wrap(model, optimizer, list(loader) if kind == "list" else loader)
total = {EPOCHS} * len(loader)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(1 - step / total, 0))
open(f"pid-{{run.rank}}", "w").write(str(os.getpid()))
for epoch in range({EPOCHS}):
    for numbers, inputs, targets in loader:
        outputs = model(inputs)
        loss = cross_entropy(outputs, targets, reduction="sum" if kind == "sum" else "mean")
        if kind == "class weights":  # of the class that the sorted halves lack
            loss = cross_entropy(outputs, targets, weight=torch.tensor([1, 5, 1]).double()) / 2
        if kind == "contrastive":
            loss = loss + cross_entropy(outputs @ outputs.T, torch.arange(len(inputs)))
        if kind == "squeezed":
            loss = nn.functional.binary_cross_entropy_with_logits(outputs[:, :1].squeeze(), inputs[:, 0].sigmoid())
        optimizer.zero_grad()
        loss.backward()
        if kind == "unequal":
            time.sleep(len(numbers) * (0.02 if run.rank else 0.005))  # stands for computing
        if run.rank == 0 and scheduler.last_epoch in (5, 30) and os.path.exists(f"place-{{scheduler.last_epoch}}"):
            stand(scheduler.last_epoch)
        optimizer.step()
        with open(f"steps-{{run.rank}}", "a") as file:
            print(json.dumps([run.rank, scheduler.last_epoch, numbers.tolist()]), file=file)
        scheduler.step()
run.barrier()
if run.is_main:
    weights = torch.cat([parameter.flatten() for parameter in model.parameters()]).tolist()
    json.dump({{"weights": weights, "rate": scheduler.get_last_lr()[0], "steps": run.step}}, open("result", "w"))
"""


def read_result(runner: Runner):
    return json.loads((runner.cwd / "result").read_text())


def read_slices(runner: Runner):
    """Returns (rank, schedule step, samples) for each slice that a worker has stepped on."""
    return [json.loads(line) for path in sorted(runner.cwd.glob("steps-*")) for line in path.read_text().splitlines()]


def assert_job_was_kept(runner: Runner, ended, *, extra_steps: int = 0) -> None:
    assert ended.code == 0, ended.err
    assert "warning" not in ended.err
    assert "becomes" not in ended.err
    result = read_result(runner)
    assert result["rate"] == 0
    assert 0 <= result["steps"] - EPOCHS * STEPS <= extra_steps
    slices = read_slices(runner)
    assert {step for _, step, _ in slices} == {*range(EPOCHS * STEPS)}
    # In the last step of an epoch, workers with an empty slice compute on a dummy sample.
    counts = Counter(number for _, step, numbers in slices if (step + 1) % STEPS for number in numbers)
    assert max(counts.values()) == EPOCHS
    assert {number for *_, numbers in slices for number in numbers} == {*range(SAMPLES)}


def test_weights_equal_those_of_one_process(runner: Runner) -> None:
    prepare(runner, ())
    runner.write("alone.py", SCRIPT)
    assert runner.python("alone.py", "plain").code == 0
    alone = read_result(runner)
    (runner.cwd / "steps-0").unlink()
    assert_job_was_kept(runner, runner.run(SCRIPT, "--auto", "--pace", "sync", "--workers", "3", args=["plain"]))
    assert read_result(runner)["weights"] == pytest.approx(alone["weights"], abs=1e-9)


@pytest.mark.parametrize("pace", ["sync", "overlap:4", pytest.param("local:4", marks=pytest.mark.long)])
def test_steps_stay_when_a_worker_joins_and_another_leaves(pace: str, runner: Runner) -> None:
    prepare(runner, (5, 30))
    running = runner.start_run(SCRIPT, "--auto", "--pace", pace, "--workers", "2", args=["dropout"])
    with paused_at(runner, running, 5) as events:
        assert runner.paceline("scale", "--workers", "3").code == 0
        events.wait_for_output("worker 2 has joined the others")
    with paused_at(runner, running, 30):
        assert runner.paceline("scale", "--workers", "1").code == 0
    assert_job_was_kept(runner, running.end())
    slices = read_slices(runner)
    assert {len(numbers) for rank, step, numbers in slices if rank == 2 and step < 30} <= {4, 5}
    assert {len(numbers) for _, step, numbers in slices if 40 < step < STEPS - 1} <= {*range(12, 19)}


@pytest.mark.parametrize(
    ("pace", "restarts"),
    [("sync", 0), ("sync", 1), *(pytest.param("overlap:4", restarts, marks=pytest.mark.long) for restarts in (0, 1))],
)
def test_steps_stay_when_a_worker_is_killed(pace: str, restarts: int, runner: Runner) -> None:
    prepare(runner, (5,))
    options = f"--auto --pace {pace} --workers 2 --min-workers 1 --restarts {restarts}"
    running = runner.start_run(SCRIPT, *options.split(), args=["plain"])
    with paused_at(runner, running, 5):
        os.kill(int((runner.cwd / "pid-1").read_text()), signal.SIGKILL)
    ended = running.end()
    assert ended.code == 0, ended.err
    assert read_result(runner)["rate"] == 0
    assert 0 <= read_result(runner)["steps"] - EPOCHS * STEPS <= restarts
    assert {number for *_, numbers in read_slices(runner) for number in numbers} == {*range(SAMPLES)}


@pytest.mark.parametrize("workers", ["3", pytest.param("2", marks=pytest.mark.long)])
def test_resumed_run_keeps_the_steps_with_any_number_of_workers(workers: str, runner: Runner) -> None:
    prepare(runner, (5,))
    running = runner.start_run(SCRIPT, "--auto", "--pace", "sync", "--workers", "2", args=["plain"])
    with paused_at(runner, running, 5):
        running.signal(signal.SIGINT)
    assert running.end().code == 130
    assert_job_was_kept(runner, runner.paceline("resume", "--workers", workers))


@pytest.mark.long
def test_slower_worker_gets_smaller_slices(runner: Runner) -> None:
    prepare(runner, ())
    assert_job_was_kept(runner, runner.run(SCRIPT, "--auto", "--pace", "sync", "--balance", args=["unequal"]))
    sizes = {rank: len(numbers) for rank, step, numbers in read_slices(runner) if step == EPOCHS * STEPS - 2}
    assert sum(sizes.values()) == 12
    assert sizes[0] > sizes[1]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "line"),
    [
        (
            "contrastive",
            "batch 12 becomes 24, 61 steps an epoch become 31; batches are not divided, since the loss or",
        ),
        ("batch norm", "60 steps an epoch become 30; batches are not divided, since the model has batch norm"),
        ("class weights", "since the loss has class weights"),
        ("sum", "since the loss is a sum over the batch"),
        ("tiny", "batch 2 becomes 4, 361 steps an epoch become 181; batches are not divided, since a worker would get"),
        ("squeezed", "since the script fails on a batch of one sample"),
        ("list", "since the loader is no plain DataLoader"),
    ],
)
def test_batches_that_cannot_be_divided_stay_whole_and_the_run_says_so(kind: str, line: str, runner: Runner) -> None:
    prepare(runner, ())
    ended = runner.run(SCRIPT, "--auto", "--pace", "sync", args=[kind])
    assert ended.code == 0, ended.err
    assert ended.err.count(line) == 1
    assert "warning" not in ended.err
    assert len(read_slices(runner)[0][2]) == (2 if kind == "tiny" else 12)
    assert read_result(runner)["rate"] == pytest.approx(0, abs=2e-4)


def test_script_that_sizes_batches_for_the_workers_is_left_alone(runner: Runner) -> None:
    prepare(runner, ())
    ended = runner.run(SCRIPT, "--auto", "--pace", "sync", args=["sized"])
    assert ended.code == 0, ended.err
    assert "becomes" not in ended.err
    assert "lr_scale" not in ended.err
    assert ended.err.count("the script reads run.num_workers") == 1
    assert len(read_slices(runner)[0][2]) == 6


def test_schedule_of_a_configured_length_ends_with_whole_batches(runner: Runner) -> None:
    prepare(runner, ())
    script = SCRIPT.replace(f"total = {EPOCHS} * len(loader)", 'config = {"steps": 120}')
    ended = runner.run(script.replace("/ total", '/ config["steps"]'), "--auto", "--pace", "sync", args=["batch norm"])
    assert (ended.code, "warning" in ended.err) == (0, False), ended.err
    assert read_result(runner)["rate"] == pytest.approx(0, abs=2e-4)
