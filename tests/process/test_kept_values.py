"""A script that is started again goes on with the numbers that it keeps."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

# 10 batches an epoch for each worker. Worker 0 dies before its 15th. The last rate is right if ``step`` is.
SCRIPT = """
import copy
import os
import signal
import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

IS_KEPT = "kept" in sys.argv
torch.manual_seed(0)
run = paceline.init()
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model, optimizer, loader = run.wrap(model, optimizer, DataLoader(TensorDataset(torch.rand(40, 2)), batch_size=2))
average, step, printed = copy.deepcopy(model), 0, 0
if IS_KEPT:
    run.keep(average)
    kept = run.keep(step=0, best=None)
for epoch in range(3):
    for place, (x,) in enumerate(loader):
        if "dies" in sys.argv and run.is_main and (epoch, place) == (1, 4) and not os.path.exists("died"):
            open("died", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        rate = optimizer.param_groups[0]["lr"] = 1 - (kept.step if IS_KEPT else step) / 30
        model(x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        with torch.no_grad():
            for mean, new in zip(average.parameters(), model.parameters()):
                mean.mul_(0.9).add_(new, alpha=0.1)
        printed += 1
        if printed % 10 == 0:
            print("batch", printed)
        if IS_KEPT:
            kept.step += 1
        else:
            step += 1
    if run.is_main and IS_KEPT and epoch == 0:
        kept.best = epoch
print(f"last rate {rate:.4f}", kept.best if IS_KEPT else "")
"""


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["2", pytest.param("1", marks=pytest.mark.long)])
def test_replaced_worker_restores_kept_values(workers: str, runner: Runner) -> None:
    """Also those that only worker 0 had, and those of the only worker."""
    ended = runner.run(SCRIPT, "--workers", workers, args=["dies", "kept"])
    assert ended.code == 0, ended.err
    assert (ended.cwd / "died").exists()
    last = {"2": "last rate 0.0333 0", "1": "last rate -0.9667 0"}  # after 30 batches of each worker, and after 60
    assert ended.log(0).splitlines()[-1] == last[workers]
    assert "run.keep" not in ended.err
    assert "begins anew" not in ended.err


@pytest.mark.long
@pytest.mark.parametrize(
    ("limit", "last"), [("256", "0.0333"), pytest.param("0", "0.4667", marks=pytest.mark.replicas_may_differ)]
)
def test_replacement_restores_counter_without_keep_unless_disabled(limit: str, last: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT, "--save-variables", limit, args=["dies"])
    assert ended.code == 0, ended.err
    assert ended.log(0).splitlines()[-1].split() == ["last", "rate", last]


@pytest.mark.long
def test_value_first_kept_at_resume_continues(runner: Runner) -> None:
    first = runner.run(SCRIPT, "--checkpoint-every", "14", "--steps", "14", args=[])
    assert first.code == 0, first.err
    runner.write("train.py", SCRIPT.replace('"kept" in sys.argv', "True").replace("run.keep(average)", "pass"))
    ended = runner.paceline("resume", "--json", "--steps", "30", str(first.directory))
    assert ended.code == 0, ended.err
    assert ended.log(0).splitlines()[-1].startswith("last rate 0.0333")


# Worker 1 dies once. ``by_replacement`` stands for a sum of losses: a replay adds other values than the dead process.
COUNTING = """
import os, signal, sys
import torch, paceline

moment, loop = sys.argv[1:]
run = paceline.init()
weight = torch.nn.Parameter(torch.zeros(1))
optimizer, loader = run.wrap(torch.optim.SGD([weight], lr=0.1), [torch.ones(1)] * 24)
kept = run.keep(batches=0, epochs=0, rank=None, by_replacement=0.0)
is_replacement = os.path.islink("died") and run.rank == 1

def die_at(now):
    if now == moment and run.rank == 1 and not is_replacement:
        os.symlink("nothing", "died")
        os.kill(os.getpid(), signal.SIGKILL)

def train(batch, epoch, index):
    die_at(f"before-{epoch}-{index}")
    (weight * batch).sum().backward()
    if loop != "accumulates" or index % 3 == 2:
        optimizer.step()
        optimizer.zero_grad()
    die_at(f"after-{epoch}-{index}")
    kept.batches += run.stepped if loop == "counts-steps" else 1
    kept.by_replacement += is_replacement

def read_ahead(batches):
    held = next(batches)
    for batch in batches:
        yield held
        held = batch
    yield held

die_at("start")
if loop == "peeks":
    next(iter(loader))
for epoch in range(3):
    for index, batch in enumerate(read_ahead(iter(loader)) if loop == "reads-ahead" else loader):
        train(batch, epoch, index)
        if loop == "breaks" and index == 7:
            break
    kept.epochs += 1
    if epoch == 0:
        kept.rank = run.rank
    die_at(f"end-{epoch}")
print(kept.batches, kept.epochs, kept.rank, kept.by_replacement)
"""
MOMENTS = "after-1-5", "before-1-5", "start", "before-0-0", "after-0-0", "end-0", "before-1-0", "after-2-7", "end-2"
PLACES = {"remote": "--hosts localhost:2 --interface 127.0.0.1", "local": "--workers 2"}


def count_with_kill(runner: Runner, options: str, moment: str, loop: str = "plain") -> tuple[list[list[float]], str]:
    ended = runner.run(COUNTING, *options.split(), args=[moment, loop])
    assert ended.code == 0, ended.err
    assert (ended.cwd / "died").is_symlink()
    return [[*map(float, ended.log(rank).splitlines()[-1].split())] for rank in range(2)], ended.err


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    ("pace", "moment", "loop"),
    [
        *(("sync", moment, "plain") for moment in MOMENTS),
        *((pace, moment, "plain") for pace in ("local:5", "overlap:2", "async") for moment in ("after-1-5", "end-0")),
        *(("sync", moment, loop) for loop in ("accumulates", "breaks") for moment in ("after-1-7", "end-1")),
        ("sync", "after-0-5", "peeks"),
        ("local:3", "after-1-5", "plain"),
        ("bounded:1", "after-1-11", "plain"),
    ],
)
def test_kept_counters_are_exact_after_kill(runner: Runner, place: str, pace: str, moment: str, loop: str) -> None:
    numbers, err = count_with_kill(runner, f"{PLACES[place]} --pace {pace} --assign round_robin", moment, loop)
    assert [each[:3] for each in numbers] == [[24 if loop == "breaks" else 36, 3, rank] for rank in range(2)]
    assert "values of batches" not in err


@pytest.mark.long
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("moment", ["before-1-2", "after-1-2", "end-1"])
def test_kept_counters_add_up_to_all_leased_batches(runner: Runner, place: str, moment: str) -> None:
    (first, second), _ = count_with_kill(runner, f"{PLACES[place]} --assign lease", moment)
    assert (first[0] + second[0], second[1]) == (72, 3)


@pytest.mark.long
@pytest.mark.parametrize("options", [*PLACES.values(), "--save-variables 0"])
def test_kept_count_of_shared_steps_is_exact(runner: Runner, options: str) -> None:
    numbers, _ = count_with_kill(runner, f"{options} --batches-per-step 2", "after-1-2", "counts-steps")
    assert [each[:2] for each in numbers] == [[36, 3]] * 2


@pytest.mark.slow
def test_value_of_one_worker_survives_shared_steps_without_snapshot(runner: Runner) -> None:
    script = COUNTING.replace("if epoch == 0:", "if epoch == 0 and run.rank:")
    options = "--workers", "2", "--save-variables", "0", "--batches-per-step", "2"
    ended = runner.run(script, *options, args=["after-1-2", "counts-steps"])
    assert ended.code == 0, ended.err
    assert ended.log(1).splitlines()[-1].split()[:3] == ["36", "3", "1"]


@pytest.mark.long
def test_kept_count_is_recorded_if_script_reads_ahead(runner: Runner) -> None:
    numbers, _ = count_with_kill(runner, "", "before-1-5", "reads-ahead")
    assert numbers[1] == [36, 3, 1, 19]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("options", "moment", "expected", "named"),
    [
        (PLACES["local"], "before-1-5", [36, 3, 1, 19], ""),
        (PLACES["local"], "after-1-5", [36, 3, 1, 19], "by_replacement"),
        (PLACES["remote"], "after-1-5", [36, 3, 1, 19], "by_replacement"),
        ("--save-variables 0", "start", [36, 3, 1, 36], ""),
        ("--save-variables 0", "before-1-5", [36, 3, 1, 19], "batches"),
        ("--save-variables 0", "end-1", [36, 3, 1, 12], "batches"),
        (f"{PLACES['remote']} --save-variables 0", "after-1-5", [35, 3, 1, 18], "batches"),
    ],
)
def test_kept_numbers_differ_at_most_in_last_step_and_are_named(
    runner: Runner, options: str, moment: str, expected: list[int], named: str
) -> None:
    numbers, err = count_with_kill(runner, options, moment)
    assert numbers[1] == expected
    assert (f"replaced worker may have other values of {named}" in err) == bool(named)
