"""With ``--batches-per-step``, real runs end with one hash, whatever happens to their workers."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.support.processes.hashes import PER_STEP, Disturbance, train
from tests.support.processes.pause_points import paused_at, prepare
from tests.support.processes.runner import Runner


def _assert_one_hash(directory: Path, way: Disturbance) -> None:
    right, _ = train(directory / "undisturbed", way.undisturbed)
    found, happened = train(directory, way)
    assert len(right) == 1
    assert found == right or happened["refused"]


def test_three_workers_with_kills_match_single_worker_hash(tmp_path: Path) -> None:
    _assert_one_hash(tmp_path, Disturbance(("processes", "evaluates"), ("--workers", "3", "--restarts", "9"), kills=3))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_random_deaths_joins_and_resumes_keep_hash(tmp_path: Path, seed: int) -> None:
    _assert_one_hash(tmp_path, Disturbance.from_seed(seed))


# An epoch has two steps, so a loader's processes have read all of their worker's batches at once.
SHORT_EPOCHS = """
import os, signal, sys

import torch
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import paceline


class Stream(IterableDataset):
    def __iter__(self):
        return zip(x)


run = paceline.init()
x = torch.randn(70, 5)
options = {"persistent": {"persistent_workers": True}, "prefetch": {"prefetch_factor": 5}}.get(sys.argv[1], {})
data = Stream() if sys.argv[1] == "stream" else TensorDataset(x)
loader = DataLoader(data, 10, num_workers=1, multiprocessing_context="fork", **options)
model = torch.nn.Linear(5, 1)
model, optimizer, loader = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
for epoch in range(3):
    for (inputs,) in loader:
        if (run.step, run.rank) == (3, 1) and not os.path.exists("killed"):
            open("killed", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
print(model.weight.tolist())
"""


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("loader", ["plain", "persistent", "prefetch", "stream"])
def test_dead_workers_batch_is_read_by_exhausted_loaders(loader: str, runner: Runner) -> None:
    ends = [runner.run(SHORT_EPOCHS, *PER_STEP, "--workers", workers, args=[loader]) for workers in ("1", "3")]
    assert [ended.code for ended in ends] == [0, 0], ends[1].err
    assert (runner.cwd / "killed").exists()
    assert len({(runner.cwd / ended.json_output["run"] / "logs" / "worker-0.log").read_text() for ended in ends}) == 1


# An epoch has two steps. If the file "die" exists, all workers die once before the third epoch's first step.
DEATH_AFTER_RESUME = """
import json, os, signal, sys

import torch
from standing import stand

import paceline

schedule, place = sys.argv[1:]
run = paceline.init()
model = torch.nn.Sequential(torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 1))
loader = torch.utils.data.DataLoader(torch.randn(32, 3), 4)
checks = torch.utils.data.DataLoader(torch.randn(8, 3), 4)
model, optimizer, loader, checks = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1), loader, checks)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5) if schedule != "by_hand" else None


def die_at(here):
    if here == place and run.rank == 0 and os.path.exists("die") and not os.path.exists("died"):
        os.close(os.open("died", os.O_CREAT))
        processes = json.loads((run.directory / "run.json").read_text())["processes"]
        for pid in [each["pid"] for each in processes if each["role"] == "worker" and each["rank"]] + [os.getpid()]:
            os.kill(pid, signal.SIGKILL)


for epoch in range(4):
    if schedule == "by_hand":
        optimizer.param_groups[0]["lr"] = 0.1 / (epoch + 1)
    model.train()
    for inputs in loader:
        die_at(f"in_epoch_{epoch}")
        if epoch == 2 and run.rank == 0:
            stand(1)
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
        if schedule == "each_batch":
            scheduler.step()
    model.eval()
    with torch.no_grad():
        run.sum(sum(float(model(inputs).sum()) for inputs in checks))
    if schedule == "each_epoch":
        scheduler.step()
    die_at(f"after_epoch_{epoch}")
print("RESULT", [tensor.tolist() for tensor in model.state_dict().values()])
"""


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("place", ["in_epoch_0", "in_epoch_1", "after_epoch_1", "in_epoch_2"])
@pytest.mark.parametrize("schedule", ["each_epoch", "each_batch", "by_hand"])
def test_death_right_after_resume_at_epoch_end_keeps_result(schedule: str, place: str, runner: Runner) -> None:
    prepare(runner, [1])
    options = *PER_STEP, "--workers", "2", "--checkpoint-every", "4"
    running = runner.start_run(DEATH_AFTER_RESUME, *options, args=[schedule, place])
    with paused_at(runner, running, 1) as events:
        events.wait_for_output("checkpoint of step 4 saved")
        running.signal(signal.SIGKILL)
        running.end()
    (runner.cwd / "die").touch()
    resumed = runner.paceline("resume", "--json", "--workers", "3")
    assert resumed.code == 0, resumed.err
    assert (runner.cwd / "died").exists()
    result = resumed.log(0).splitlines()[-1]
    assert result.startswith("RESULT")
    assert result in runner.run(DEATH_AFTER_RESUME, *options, args=[schedule, place]).log(0)
