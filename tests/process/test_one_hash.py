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
    assert found == right or happened["told"]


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
loader = DataLoader(Stream() if sys.argv[1] == "stream" else TensorDataset(x), 10, num_workers=1, **options)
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


# An epoch has two steps. If the file "die" exists, the only worker dies once before the second epoch's first step.
DEATH_AFTER_FIRST_EPOCH = """
import os, signal, sys

import torch
from standing import stand

import paceline

schedule, place = sys.argv[1:]
run = paceline.init()
model = torch.nn.Sequential(torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 1))
loader = torch.utils.data.DataLoader(torch.randn(32, 3), 4)
model, optimizer, loader = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5) if schedule != "by_hand" else None


def die_at(here):
    if here == place and os.path.exists("die"):
        os.remove("die")
        os.kill(os.getpid(), signal.SIGKILL)


for epoch in range(3):
    if schedule == "by_hand":
        optimizer.param_groups[0]["lr"] = 0.1 / (epoch + 1)
    for inputs in loader:
        if epoch == 1:
            die_at("in_batch")
            stand(1)
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
        if schedule == "each_batch":
            scheduler.step()
    if schedule == "each_epoch":
        scheduler.step()
    die_at("between_epochs")
print("RESULT", [tensor.tolist() for tensor in model.state_dict().values()])
"""


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("place", ["in_batch", "between_epochs"])
@pytest.mark.parametrize("schedule", ["each_epoch", "each_batch", "by_hand"])
def test_death_right_after_resume_at_epoch_end_keeps_result(schedule: str, place: str, runner: Runner) -> None:
    prepare(runner, [1])
    options = *PER_STEP, "--workers", "1", "--checkpoint-every", "2"
    running = runner.start_run(DEATH_AFTER_FIRST_EPOCH, *options, args=[schedule, place])
    with paused_at(runner, running, 1) as events:
        events.wait_for_output("checkpoint of step 2 saved")
        running.signal(signal.SIGKILL)
        running.end()
    (runner.cwd / "die").touch()
    resumed = runner.paceline("resume", "--json")
    assert resumed.code == 0, resumed.err
    assert not (runner.cwd / "die").exists()
    result = resumed.log(0).splitlines()[-1]
    assert result.startswith("RESULT")
    assert result in runner.run(DEATH_AFTER_FIRST_EPOCH, *options, args=[schedule, place]).log(0)
