"""Workers die around a step after the loop that only two of three workers take."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner

SCRIPT = """
import os, signal, sys
import torch
from torch.utils.data import DataLoader

import paceline

run = paceline.init()
weight = torch.nn.Parameter(torch.ones((), dtype=torch.float64))
optimizer, loader = run.wrap(torch.optim.SGD([weight], lr=0.01), DataLoader(torch.arange(8.0)))
if not os.path.islink(f"pid-{run.rank}"):
    os.symlink(str(os.getpid()), f"pid-{run.rank}")


def reach(moment):
    if (moment, epoch, run.rank) == (sys.argv[1], 1, 0) and not os.path.islink("killed"):
        os.symlink(moment, "killed")
        os.kill(int(os.readlink(f"pid-{sys.argv[2]}")), signal.SIGKILL)


for epoch in range(4):
    for count, batch in enumerate(loader, 1):
        (weight * batch).sum().backward()
        if count % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
    if count % 2:
        reach("before")
        optimizer.step()
        optimizer.zero_grad()
        reach("after")
    seen = weight.item()
    run.sum(1)
print("weight", seen)
"""


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(("moment", "victim"), [("before", 2), ("before", 0), ("after", 0), ("after", 2)])
@pytest.mark.parametrize("pace", ["sync", "local:2", "async"])
def test_leftover_step_survives_kill(runner: Runner, pace: str, moment: str, victim: int) -> None:
    ended = runner.run(SCRIPT, "--workers", "3", "--pace", pace, "--assign", "round_robin", args=[moment, str(victim)])
    assert ended.code == 0, ended.err
    assert (runner.cwd / "killed").is_symlink()
    (weight,) = {float(ended.log(rank).rpartition("weight ")[2].split()[0]) for rank in range(3)}
    if pace == "sync" and (moment, victim) != ("before", 0):  # else the dead worker's leftover batch is lost
        expected = [1 - 4 * 0.01 * (15 / 3 + 13 / 2)]
        if (moment, victim) == ("after", 2):  # if it dies after its sum, it may take its next step alone
            expected.append(expected[0] - 0.01 * (8 / 2 + 7 - 15 / 3))
        assert weight in map(pytest.approx, expected)
