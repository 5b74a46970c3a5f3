"""A DataLoader's own processes inside a run."""

from __future__ import annotations

import json

import pytest

from tests.support.processes.runner import Runner

SCRIPT = """
import json
import os
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, get_worker_info

import paceline


class Numbers(Dataset):
    def __len__(self):
        return 50

    def __getitem__(self, index):
        return index, get_worker_info().id, os.getpid()


if __name__ == "__main__":
    keep = sys.argv[1] == "keep"
    run = paceline.init()
    weight = nn.Parameter(torch.zeros(1))
    optimizer = torch.optim.SGD([weight], lr=0.1)
    loader = DataLoader(Numbers(), batch_size=4, shuffle=True, num_workers=2, persistent_workers=keep)
    optimizer, loader = run.wrap(optimizer, loader)
    for epoch in range(2):
        for numbers, loaders, pids in loader:
            optimizer.zero_grad()
            weight.sum().backward()
            optimizer.step()
            print(json.dumps([numbers.tolist(), loaders.tolist(), pids.tolist()]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("how", ["keep", pytest.param("anew", marks=pytest.mark.long)])
def test_loader_processes_serve_each_worker_and_exit_with_run(how: str, runner: Runner) -> None:
    ended = runner.run(SCRIPT, args=[how])
    assert ended.code == 0, ended.err
    assert "Traceback" not in ended.err + ended.log(0) + ended.log(1)
    printed = [[line for line in ended.log(rank).splitlines() if line.startswith("[[")] for rank in (0, 1)]
    batches = [[json.loads(line) for line in own] for own in printed]  # torch warns where there are fewer cores
    drawn = sorted(number for own in batches for numbers, _, _ in own for number in numbers)
    assert drawn == sorted([*range(50)] * 2)
    processes = {pid for own in batches for _, _, pids in own for pid in pids}
    assert len(processes) == (4 if how == "keep" else 8)
    assert {loader for own in batches for _, loaders, _ in own for loader in loaders} == {0, 1}


KILLED_AT_START = """
import os
import select
import signal

import torch
from torch.utils.data import DataLoader

import paceline
from paceline.system.system_calls import pidfd_open


def kill_worker(number):
    if not os.path.exists("killed"):
        open("killed", "w").close()
        worker = pidfd_open(os.getppid())
        os.kill(os.getppid(), signal.SIGKILL)
        select.select([worker], [], [])


weight = torch.nn.Parameter(torch.zeros(()))
loader = DataLoader(torch.ones(4), num_workers=1, worker_init_fn=kill_worker, multiprocessing_context="fork")
optimizer, loader = paceline.init().wrap(torch.optim.SGD([weight], lr=0.1), loader)
for x in loader:
    (weight * x).sum().backward()
    optimizer.step()
"""


@pytest.mark.slow
def test_loader_process_exits_if_worker_is_killed_at_startup(runner: Runner) -> None:
    ended = runner.run(KILLED_AT_START, "--workers", "1")  # fails if a process is left
    assert (ended.code, (ended.cwd / "killed").exists()) == (0, True), ended.err


SIGNALS_FORKSERVER = """
import multiprocessing
import os
import signal

import torch
from torch.utils.data import DataLoader

import paceline


def signal_parent(number):
    os.kill(os.getppid(), signal.SIGTERM)


def signal_self():
    signal.raise_signal(signal.SIGTERM)


if __name__ == "__main__":
    context = multiprocessing.get_context("forkserver")
    weight = torch.nn.Parameter(torch.zeros(()))
    loader = DataLoader(torch.ones(200), num_workers=1, worker_init_fn=signal_parent, multiprocessing_context=context)
    optimizer, loader = paceline.init().wrap(torch.optim.SGD([weight], lr=0.1), loader)
    for x in loader:
        (weight * x).sum().backward()
        optimizer.step()
    other = context.Process(target=signal_self)
    other.start()
    other.join()
    assert other.exitcode == -signal.SIGTERM
"""


@pytest.mark.slow
@pytest.mark.linux_only
def test_loader_survives_sigterm_to_forkserver(runner: Runner) -> None:
    """SLURM sends SIGTERM to every process of a job. The loader must still deliver the batches of the last step."""
    ended = runner.run(SIGNALS_FORKSERVER, "--workers", "1")
    assert (ended.code, ended.json_output["samples"]) == (0, 200), ended.err
