"""A schedule follows the run through kills and resumes, wrapped or not."""

from __future__ import annotations

import re
from collections import defaultdict

import pytest
import torch
from torch import optim

from tests.support.processes.leased_schedule import LEASED_SCHEDULE_SCRIPT, assert_leased_schedule_ends_with_run
from tests.support.processes.runner import CommandResult, Runner

LENGTH = 41  # steps; one more than a worker takes

# Each worker writes the run's step and its learning rate for each of its batches.
SCRIPT = """
import os
import signal
import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

weight = torch.nn.Parameter(torch.zeros(()))
optimizer = torch.optim.SGD([weight], lr=0.1, momentum=0.9)
schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=41)
loader = DataLoader(TensorDataset(torch.ones(40)), batch_size=2)
run = paceline.init()
if "wrapped" in sys.argv:
    optimizer, loader, schedule = run.wrap(optimizer, loader, schedule)
else:
    optimizer, loader = run.wrap(optimizer, loader)
for epoch in range(4):
    for (x,) in loader:
        optimizer.zero_grad()
        (weight * x).mean().backward()
        before, rate = run.step, optimizer.param_groups[0]["lr"]
        optimizer.step()
        schedule.step()
        if run.step > before:  # else the script repeats an epoch, or training is over
            with open(f"rates-{run.rank}", "a") as file:
                print(run.step, rate, file=file)
        if "dies" in sys.argv and run.rank == 0 and epoch == 2 and not os.path.exists("died"):
            open("died", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
"""


def single_process_rates() -> list[float]:
    optimizer = optim.SGD([torch.nn.Parameter(torch.zeros(()))], lr=0.1, momentum=0.9)
    schedule = optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=LENGTH)
    rates = []
    for _ in range(LENGTH - 1):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        schedule.step()
    return rates


def assert_rates_match(ended: CommandResult, expected: list[float] | None = None) -> None:
    """In each step, all workers use the rate of a single process that steps its scheduler every two batches."""
    assert ended.code == 0, ended.err + ended.log(0)
    assert "anew" not in ended.err
    rates_by_step = defaultdict(list)
    for file in ended.cwd.glob("rates-*"):
        for step, rate in map(str.split, file.read_text().splitlines()):
            rates_by_step[int(step)].append(float(rate))
    expected, num_batches = expected or single_process_rates(), 0
    for step, rates in sorted(rates_by_step.items()):
        assert rates == pytest.approx([expected[num_batches // 2]] * len(rates), rel=1e-9), step
        num_batches += len(rates)
    assert num_batches == 2 * (LENGTH - 1)


@pytest.mark.slow
@pytest.mark.parametrize("wrapped", ["", pytest.param("wrapped", marks=pytest.mark.long)])
def test_lr_matches_single_process_after_worker_0_is_killed(wrapped: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT, args=["dies", wrapped])
    assert_rates_match(ended)
    assert (ended.cwd / "died").exists()


CUSTOM_OPTIMIZER = """
class Descent(torch.optim.Optimizer):
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.data.sub_(parameter.grad, alpha=group["lr"])

optimizer = Descent([weight], {"lr": 0.1})
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
loader = """


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [(0,), pytest.param((0, 1), marks=pytest.mark.long)], ids=str)
def test_multiplied_lr_of_custom_optimizer_survives_kill(ranks: tuple[int, ...], runner: Runner) -> None:
    """This scheduler multiplies the optimizer's last rate, so a wrong rate stays wrong."""
    script = SCRIPT.replace("\nloader = ", CUSTOM_OPTIMIZER).replace("run.rank == 0", f"run.rank in {ranks}")
    ended = runner.run(script.replace('"died"', 'f"died-{run.rank}"'), args=["dies"])
    assert_rates_match(ended, [0.1 * 0.9**step for step in range(LENGTH)])
    assert len(list(ended.cwd.glob("died-*"))) == len(ranks)


@pytest.mark.long
def test_lr_matches_single_process_after_all_workers_are_killed(runner: Runner) -> None:
    script = SCRIPT.replace("run.rank == 0 and ", "").replace('"died"', 'f"died-{run.rank}"')
    ended = runner.run(script, args=["dies"])
    assert_rates_match(ended)
    assert len(list(ended.cwd.glob("died-*"))) == 2


@pytest.mark.slow
def test_leased_schedule_continues_from_last_step_of_first_epoch(runner: Runner) -> None:
    first = runner.run(SCRIPT, "--assign", "lease", "--checkpoint-every", "10", "--steps", "10")
    assert first.code == 0, first.err
    assert_rates_match(runner.paceline("resume", "--json", "--steps", "40", str(first.directory)))


@pytest.mark.long
@pytest.mark.parametrize("wrapped", ["", "wrapped"])
def test_lr_matches_single_process_after_resume(wrapped: str, runner: Runner) -> None:
    first = runner.run(SCRIPT, "--checkpoint-every", "25", "--steps", "25", args=[wrapped])
    assert first.code == 0, first.err
    assert_rates_match(runner.paceline("resume", "--json", "--steps", "40", str(first.directory)))


EVALUATES = """
import os
import signal
import sys

import torch
from torch.utils.data import DataLoader

import paceline

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
run = paceline.init()
model, optimizer, loader, tests = run.wrap(model, optimizer, DataLoader(torch.ones(8, 1)), DataLoader(torch.ones(4, 1)))
for epoch in range(4):
    model.train()
    for place, x in enumerate(loader):
        if run.is_main and (epoch, place) == (2, int(sys.argv[1])) and not os.path.exists("died"):
            open("died", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        model(x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    model.eval()
    with torch.no_grad():
        loss = run.mean(sum(model(x).item() for x in tests)) if "evaluates" in sys.argv else None
    print("evaluated", epoch)
    schedule.step()
print("rate", optimizer.param_groups[0]["lr"])
"""


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("workers", "place", "then"),
    [("2", "0", "evaluates"), pytest.param("2", "1", "evaluates", marks=pytest.mark.long), ("1", "0", "")],
)
def test_per_epoch_schedule_survives_killed_worker_0(runner: Runner, workers: str, place: str, then: str) -> None:
    ended = runner.run(EVALUATES, "--workers", workers, args=[place, then])
    assert ended.code == 0, ended.err
    assert (ended.cwd / "died").exists()
    assert ended.log(0).splitlines()[-1] == f"rate {0.1 / 2**4}"
    assert ended.out.count("evaluated 1") == 1


@pytest.mark.parametrize(
    ("pace", "deaths"),
    [
        pytest.param("async", ["1:2"], marks=pytest.mark.slow),
        pytest.param("async", ["0:0"], marks=pytest.mark.long),
        pytest.param("async", ["0:2", "1:2"], marks=pytest.mark.long),
        pytest.param("bounded:4", ["0:1"], marks=pytest.mark.long),
        pytest.param("local:8", ["1:2"], marks=pytest.mark.long),
    ],
)
def test_leased_schedule_ends_with_run_after_kill(runner: Runner, pace: str, deaths: list[str]) -> None:
    ended = runner.run(LEASED_SCHEDULE_SCRIPT, "--pace", pace, "--assign", "lease", args=deaths)
    assert_leased_schedule_ends_with_run(ended)
    assert len(list(ended.cwd.glob("died-*"))) == len(deaths)


# Each worker takes three steps of two batches in an epoch. Worker 0 dies once, at the place that an argument names.
ACCUMULATES = """
import os
import signal
import sys

import torch
from torch.utils.data import DataLoader

import paceline

def reach(place):
    if place in sys.argv and (run.rank, epoch) == (0, 1) and not os.path.exists("died"):
        open("died", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
run = paceline.init()
loader, tests = DataLoader(torch.ones(40, 1)), DataLoader(torch.ones(4, 1))
model, optimizer, loader, tests, schedule = run.wrap(model, optimizer, loader, tests, schedule)
for epoch in range(3):
    model.train()
    for index, x in enumerate(loader):
        if index == 6:
            break
        model(x).mean().backward()
        if index % 2:
            reach("before_step")
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
            reach("after_step")
        if index == 5 and "unused_batch" not in sys.argv:
            break
    model.eval()
    with torch.no_grad():
        for x in tests:
            reach("evaluation")
print("rate", optimizer.param_groups[0]["lr"])
"""


@pytest.mark.parametrize(
    "args",
    [
        pytest.param(["evaluation"], marks=pytest.mark.slow),
        pytest.param(["evaluation", "unused_batch"], marks=pytest.mark.long),
        pytest.param(["before_step"], marks=pytest.mark.long),
        pytest.param(["after_step"], marks=pytest.mark.long),
    ],
    ids="-".join,
)
def test_leased_schedule_with_accumulation_counts_each_step_after_kill(runner: Runner, args: list[str]) -> None:
    ended = runner.run(ACCUMULATES, "--pace", "async", "--assign", "lease", args=args)
    assert ended.code == 0, ended.err
    assert (ended.cwd / "died").exists()
    assert ended.log(0).splitlines()[-1] == f"rate {0.1 / 2**9}"


@pytest.mark.long
@pytest.mark.parametrize(("pace", "steps"), [("async", "50"), ("async", "40"), ("local:8", "50")])
def test_leased_schedule_ends_with_run_after_resume(runner: Runner, pace: str, steps: str) -> None:
    first = runner.run(
        LEASED_SCHEDULE_SCRIPT, "--pace", pace, "--assign", "lease", "--checkpoint-every", steps, "--steps", steps
    )
    assert first.code == 0, first.err
    assert_leased_schedule_ends_with_run(runner.paceline("resume", "--json", "--steps", "999", str(first.directory)))


STEP_IN_LAST_BATCH = """
import os, signal

import torch

import paceline

weight = torch.nn.Parameter(torch.zeros(()))
optimizer = torch.optim.SGD([weight], lr=1.0)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
run = paceline.init()
optimizer, loader = run.wrap(optimizer, torch.utils.data.DataLoader(torch.ones(8)))
for epoch in range(3):
    for index, x in enumerate(loader):
        optimizer.zero_grad()
        (weight * x).mean().backward()
        optimizer.step()
        if index == 3:
            scheduler.step()
        if (run.rank, epoch, index) == (1, 1, 0) and not os.path.islink("killed"):
            os.symlink("worker 1", "killed")
            os.kill(os.getpid(), signal.SIGKILL)
print("rate", optimizer.param_groups[0]["lr"])
"""


@pytest.mark.slow
def test_scheduler_of_last_batch_gains_no_step_from_kill_in_first_batch(runner: Runner) -> None:
    ended = runner.run(STEP_IN_LAST_BATCH, "--workers", "2", "--check-first-step", "off")
    assert ended.code == 0, ended.err
    assert (runner.cwd / "killed").is_symlink()
    assert [ended.log(rank).split()[-1] for rank in range(2)] == ["0.125"] * 2


SIZED = """
import sys

import torch
from torch.optim import lr_scheduler as lr

import paceline

kind, interval = sys.argv[1], int(sys.argv[2])
weight = torch.nn.Parameter(torch.zeros(()))
optimizer = torch.optim.SGD([weight], lr=1.0)
run = paceline.init()
optimizer, loader = run.wrap(optimizer, torch.utils.data.DataLoader(torch.arange(30.0)))
total = 4 * -(-len(loader) // interval)
scheduler = {
    "lambda": lambda: lr.LambdaLR(optimizer, lambda step: 1 - step / total),
    "flat": lambda: lr.LambdaLR(optimizer, lambda step: min(1, 4 - 4 * step / total)),
    "cosine": lambda: lr.CosineAnnealingLR(optimizer, total),
    "sequence": lambda: lr.SequentialLR(
        optimizer, [lr.LinearLR(optimizer, total_iters=2), lr.PolynomialLR(optimizer, total - 2)], [2]
    ),
    "chained": lambda: lr.ChainedScheduler([lr.LinearLR(optimizer), lr.PolynomialLR(optimizer, total)]),
    "unsized": lambda: lr.LambdaLR(optimizer, lambda step: 0.99**step),
}[kind]()
for epoch in range(4):
    for index, x in enumerate(loader, 1):
        (weight * x).mean().backward()
        if index % interval == 0 or index == len(loader):
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
print(getattr(scheduler, "last_epoch", 0), total, run.step, optimizer.param_groups[0]["lr"])
"""


def resume_with_workers(runner, args, stops, *options):
    """Trains with 2 workers, and with other ones from each step in ``stops``. Returns each worker's last line."""
    limits = [*map(str, stops), "999"]
    ended = runner.run(SIZED, *options, "--checkpoint-every", "1", "--steps", limits[0], args=args)
    for limit, workers in zip(limits[1:], stops.values(), strict=True):
        assert ended.code == 0, ended.err
        ended = runner.paceline("resume", "--json", "--workers", str(workers), "--steps", limit, str(ended.directory))
    assert ended.code == 0, ended.err
    assert not re.search("warning.*(schedule|replicas|learning rate)", ended.err)
    return [[*map(float, ended.log(rank).splitlines()[-1].split())] for rank in range(workers)]


@pytest.mark.parametrize(
    ("kind", "interval", "stops", "options"),
    [
        pytest.param("lambda", 1, {19: 3}, (), marks=pytest.mark.slow),
        pytest.param("cosine", 4, {6: 1}, (), marks=pytest.mark.slow),
        pytest.param("lambda", 4, {4: 3}, (), marks=pytest.mark.long),
        pytest.param("flat", 1, {15: 1}, (), marks=pytest.mark.long),
        pytest.param("sequence", 1, {18: 3, 21: 1}, (), marks=pytest.mark.long),
        pytest.param("cosine", 1, {20: 3}, ("--pace", "local:2"), marks=pytest.mark.long),
        pytest.param("lambda", 1, {20: 3}, ("--pace", "async"), marks=pytest.mark.long),
    ],
    ids=str,
)
def test_sized_schedule_ends_with_run_that_resumes_with_other_workers(runner, kind, interval, stops, options):
    for count, total, _, rate in resume_with_workers(runner, [kind, str(interval)], stops, *options):
        assert (count, rate) == (total, pytest.approx(0, abs=1e-12))


@pytest.mark.slow
def test_unsized_schedule_keeps_count_in_resume_with_other_workers(runner):
    [(count, _, steps, rate)] = resume_with_workers(runner, ["unsized", "1"], {19: 1})
    assert (count, rate) == (steps, pytest.approx(0.99**steps))


@pytest.mark.long
def test_chained_schedule_warns_in_resume_with_other_workers(runner):
    first = runner.run(SIZED, "--checkpoint-every", "19", "--steps", "19", args=["chained", "1"])
    ended = runner.paceline("resume", "--json", "--workers", "1", "--steps", "20", str(first.directory))
    assert ended.err.count("len(loader) has changed from 15 to 30, and chained") == 1


# Worker 0 begins its loop only when worker 1 has got batch AWAITED.
LATE_WORKER = """
import os
import sys

import torch
from torch.utils.data import DataLoader

import paceline

weight = torch.nn.Parameter(torch.zeros(()))
run = paceline.init()
optimizer, loader = run.wrap(torch.optim.SGD([weight], lr=0.1), DataLoader(torch.arange(12)))
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 5 * (len(loader) if "sized" in sys.argv else 6))
while run.rank == 0 and not os.path.islink(os.environ["AWAITED"]):
    os.sched_yield()
for epoch in range(5):
    for x in loader:
        if str(x.item()) == os.environ["AWAITED"] and not os.path.islink(os.environ["AWAITED"]):
            os.symlink("batch", os.environ["AWAITED"])
        (weight * x).sum().backward()
        optimizer.step()
        schedule.step()
print(schedule.last_epoch)
"""


@pytest.mark.parametrize(
    "size", [pytest.param("sized", marks=pytest.mark.slow), pytest.param("fixed", marks=pytest.mark.long)]
)
def test_schedule_includes_first_epoch_in_which_resumed_worker_got_no_batch(runner: Runner, size: str) -> None:
    options = "--workers 2 --pace async --checkpoint-every 4 --steps 7 --check-first-step off"
    first = runner.start_run(LATE_WORKER, *options.split(), args=[size], AWAITED="9").end()
    assert first.code == 0, first.err
    resumed = runner.python("-m", "paceline", "resume", "--json", "--steps", "999", AWAITED="11")
    assert resumed.code == 0, resumed.err
    assert [resumed.log(rank).split()[-1] for rank in range(2)] == ["30", "30"]
