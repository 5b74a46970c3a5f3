"""Workers draw different random numbers while they train, and the same numbers everywhere else."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.support.processes.resumes import resume_run
from tests.support.processes.runner import Runner
from tests.support.released_version import Release

pytestmark = pytest.mark.slow

SCRIPT = """
import json, random, sys
import numpy as np, torch
from torch.utils.data import DataLoader
import paceline

def draw():
    return [torch.rand(()).item(), random.random(), np.random.rand()]

run = paceline.init()
torch.manual_seed(1)
model = torch.nn.Sequential(torch.nn.Dropout(0.3), torch.nn.Linear(3, 1))
model, optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), 0.1))
outside, inside = [draw()], []
if "no loader" in sys.argv:
    loader = range(3)
else:
    loader = run.wrap(DataLoader(range(16), 2))
    next(iter(loader))
    outside.append(draw())
for epoch in range(4):
    for index, _ in enumerate(loader):
        inside.append(draw())
        optimizer.zero_grad()
        model(torch.tensor([inside[-1]] * 4)).square().mean().backward()
        optimizer.step()
        if "break" in sys.argv and index == 2:
            break
    run.barrier()
    last = draw()
    if run.rank == 0:
        draw()
with open(f"drawn-{run.rank}.json", "w") as file:
    json.dump({"outside": [*outside, last], "inside": inside, "weights": model[1].weight.tolist()}, file)
"""


def read_results(runner: Runner) -> list[dict[str, Any]]:
    return [json.loads((runner.cwd / f"drawn-{rank}.json").read_text()) for rank in range(2)]


def count_equal_numbers(first: list[list[float]], second: list[list[float]]) -> int:
    return len({number for row in first for number in row} & {number for row in second for number in row})


@pytest.mark.parametrize(("loop", "step"), [("break", "6"), pytest.param("whole", "8", marks=pytest.mark.long)])
def test_only_training_draws_other_numbers_also_after_resume(loop: str, step: str, runner: Runner) -> None:
    assert runner.run(SCRIPT, args=[loop]).code == 0
    first, second = read_results(runner)
    assert first["outside"] == second["outside"]
    assert count_equal_numbers(first["inside"], second["inside"]) == 0
    stopped = runner.run(SCRIPT, "--steps", step, "--checkpoint-every", step, args=[loop])
    assert resume_run(runner, stopped, "--steps", "999").code == 0
    assert read_results(runner) == [first, second]


def test_script_without_loader_draws_own_batches_after_first_step(runner: Runner) -> None:
    assert runner.run(SCRIPT, args=["no loader"]).code == 0
    first, second = read_results(runner)
    assert first["outside"][0] == second["outside"][0]
    assert count_equal_numbers(first["inside"][1:], second["inside"][1:]) == 0


@pytest.mark.long
@pytest.mark.timeout(300)
def test_resumed_run_of_release_keeps_random_numbers(release: Release, runner: Runner) -> None:
    old = {"PYTHONPATH": str(release("0.8.0"))}
    assert runner.start_run(SCRIPT, **old).end().code == 0
    expected = read_results(runner)
    stopped = runner.start_run(SCRIPT, "--steps", "6", "--checkpoint-every", "6", **old).end()
    assert resume_run(runner, stopped, "--steps", "999").code == 0
    assert read_results(runner) == expected
