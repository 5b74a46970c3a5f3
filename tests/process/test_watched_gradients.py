"""``--watch-gradients``: the norm of each layer over all workers, its picture, and a warning in time."""

import pytest

from tests.support.processes.runner import Runner

# The gradient of each parameter is known, differs between the workers, and triples with each step.
GROWS = """
import torch
from torch import nn

import paceline

run = paceline.init()
model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1, bias=False))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-9)
model, optimizer = run.wrap(model, optimizer)
for step in range(14):
    optimizer.zero_grad()
    sums = [parameter.sum() for parameter in model.parameters()]
    ((run.rank + 1) * 3.0**step * (4 * sums[0] + 3 * sums[1] + 0.5 * sums[2])).backward()
    optimizer.step()
"""


@pytest.mark.long
def test_gradient_norms_are_recorded_and_growth_names_layer(runner: Runner) -> None:
    ended = runner.run(GROWS, "--watch-gradients", "2")
    assert ended.code == 0, ended.err
    norms = {metric["step"]: metric["gradients"] for metric in ended.metrics if metric["gradients"]}
    mean = 1.5  # of the workers' factors 1 and 2
    assert norms == {
        step: {
            "0": pytest.approx(mean * 3.0 ** (step - 1) * (16 * 16 + 4 * 9) ** 0.5),
            "1": pytest.approx(mean * 3.0 ** (step - 1)),
        }
        for step in range(1, 14, 2)
    }
    assert "the gradient of layer 0 is about to explode" in ended.err
    assert ended.err.count("is about to") == 1
    assert (ended.directory / "plots" / "gradients.png").exists()
