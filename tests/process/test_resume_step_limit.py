"""``--steps`` and the metrics include the local steps from before a resume."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import Runner
from tests.support.released_version import Release

PERIOD = 4

# Each batch adds 1 to the weight, so its final value is the total number of batches.
SCRIPT = """
import sys

import torch
from torch.utils.data import DataLoader

import paceline

weight = torch.nn.Parameter(torch.zeros(()))
run = paceline.init()
optimizer, loader = run.wrap(torch.optim.SGD([weight], lr=1.0), DataLoader(torch.arange(int(sys.argv[1]))))
for epoch in range(100):
    for batch in loader:
        weight.grad = -torch.ones(())
        optimizer.step()
run.barrier()
print(round(weight.item()))
"""


@pytest.mark.parametrize(
    ("version", "epoch_batches", "resume", "expected_batches"),
    [
        pytest.param("", 1000, "", 160, marks=pytest.mark.slow),
        pytest.param("0.6.0", 1000, "", 160, marks=pytest.mark.long),
        pytest.param("", 4, "", 160, marks=pytest.mark.long, id="epochs-shorter-than-period"),
        pytest.param("", 1000, "--workers 1", 120, marks=pytest.mark.long),
        pytest.param("", 1000, "--pace async", 160, marks=pytest.mark.long),
        pytest.param("", 1000, "--hosts localhost:2", 160, marks=pytest.mark.long),
    ],
)
def test_resumed_async_run_with_local_steps_ends_at_step_limit(
    runner: Runner, release: Release, version: str, epoch_batches: int, resume: str, expected_batches: int
) -> None:
    options = f"--workers 2 --pace async:{PERIOD} --assign round_robin --steps 40 --checkpoint-every 10"
    variables = {"PYTHONPATH": str(release(version))} if version else {}
    first = runner.start_run(SCRIPT, *options.split(), args=[str(epoch_batches)], **variables).end()
    assert first.code == 0, first.err
    resumed = runner.paceline("resume", "--json", "--steps", "80", *resume.split(), str(first.directory))
    assert resumed.code == 0, resumed.err
    num_batches = int(resumed.log(0).split()[-1])
    assert num_batches == pytest.approx(expected_batches, abs=PERIOD)  # the other worker may send its open period
    assert resumed.summary["samples"] == pytest.approx(num_batches, abs=PERIOD)
