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
