"""Gradients that are not finite: dropped and told; after three in a row a worker is out, or the run is over."""

from __future__ import annotations

import json

import pytest

from tests.support.processes.runner import CommandResult, Runner

# Worker 1's batches of some steps are poisoned; worker 0 leaves what came of it.
NONFINITE_SCRIPT = """
import json
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

bad, value, clips = [int(n) for n in sys.argv[1].split(",")], float(sys.argv[2]), sys.argv[3:] == ["clips"]
run = paceline.init()
torch.manual_seed(0)
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = DataLoader(TensorDataset(torch.ones(80, 4)), batch_size=4)
model, optimizer, loader = run.wrap(model, optimizer, loader)
for step, (x,) in enumerate(loader, 1):
    optimizer.zero_grad()
    loss = (model(x) - 1).pow(2).mean()
    loss.backward()
    if run.rank == 1 and step in bad:
        model.weight.grad[0, 0] = value
    if clips:
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)
    optimizer.step()
if run.is_main:
    values = [p.tolist() for p in model.parameters()]
    (run.directory / "values.json").write_text(json.dumps(values))
"""


@pytest.fixture(scope="module")
def clipped(tmp_path_factory: pytest.TempPathFactory) -> CommandResult:
    """Nothing is poisoned, and the script clips."""
    ended = Runner(tmp_path_factory.mktemp("clipped")).run(NONFINITE_SCRIPT, args=["0", "nan", "clips"])
    assert ended.code == 0, ended.err
    return ended


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "value"),
    [
        ("--pace sync", "nan"),  # the test of three in a row has this too
        # Dealt by number, so that worker 1 has as many steps as it takes.
        ("--pace async --assign round_robin", "inf"),
        ("--pace local:2", "nan"),
        ("--pace quorum:1 --assign round_robin", "inf"),
    ],
)
def test_nonfinite_gradient_is_dropped_and_reported(options: str, value: str, runner: Runner) -> None:
    ended = runner.run(NONFINITE_SCRIPT, *options.split(), args=["2,3,5", value])
    assert ended.code == 0, ended.err
    (weight,), _ = json.loads((ended.directory / "values.json").read_text())
    assert all(abs(value) < 10 for value in weight)
    warnings = [event["text"] for event in ended.events if event.get("kind") == "alarm"]
    assert len(warnings) == 3
    assert all("is NaN or infinite" in text and text.startswith("warning: worker 1: ") for text in warnings)
    assert [text.partition(" in a row")[0][-6:] for text in warnings] == ["1 of 3", "2 of 3", "1 of 3"]


@pytest.mark.long
def test_clip_norm_excludes_nonfinite_gradient(clipped: CommandResult, runner: Runner) -> None:
    """All batches are alike, so the mean without one is the mean of all."""
    ended = runner.run(NONFINITE_SCRIPT, args=["2,4", "nan", "clips"])
    assert ended.code == 0, ended.err
    found, wanted = (json.loads((run.directory / "values.json").read_text()) for run in (ended, clipped))
    assert found[1] == pytest.approx(wanted[1], rel=1e-6)


@pytest.mark.long
@pytest.mark.parametrize("options", ["--pace sync", "--pace bounded:2"])
def test_worker_is_replaced_after_three_nonfinite_gradients(options: str, runner: Runner) -> None:
    once = NONFINITE_SCRIPT.replace("step in bad", "step in bad and not healthy")
    once = once.replace("run = paceline.init()", 'run = paceline.init()\nhealthy = (run.directory / "once").exists()')
    once = once.replace("grad[0, 0] = value", 'grad[0, 0] = value\n        (run.directory / "once").touch()')
    ended = runner.run(once, *options.split(), args=["2,3,5,7,8,9", "nan"])
    assert ended.code == 0, ended.err
    (weight,), _ = json.loads((ended.directory / "values.json").read_text())
    assert all(abs(value) < 10 for value in weight)
    warnings = [event["text"] for event in ended.events if event.get("kind") == "alarm"]
    assert all("is NaN or infinite" in text and text.startswith("warning: worker 1: ") for text in warnings)
    in_a_row = [text.partition(" in a row")[0][-6:] for text in warnings]
    assert in_a_row == ["1 of 3", "2 of 3", "1 of 3", "1 of 3", "2 of 3"]
    (died,) = [event for event in ended.events if event.get("kind") == "died"]
    assert died["text"].startswith("worker 1: the gradient of step ")
    assert died["text"].endswith("the 3rd in a row; another takes its place")
    # Six gradients of 4 samples were not used, and the worker that ended may not have reported its last good one.
    assert sum(metric["samples"] for metric in ended.metrics) >= 80 - 6 * 4 - 4


@pytest.mark.long
def test_nonfinite_worker_ends_run_when_restarts_run_out(runner: Runner) -> None:
    always = ",".join(map(str, range(1, 20)))
    ended = runner.run(NONFINITE_SCRIPT, "--restarts", "1", args=[always, "nan"])
    assert ended.code == 6, ended.err
    assert "worker 1: the gradient of step " in ended.error
    assert "the gradients of most other workers are finite" in ended.error
    assert [event["kind"] for event in ended.events if event.get("kind") in ("died", "failed")] == [
        "died",
        "died",
        "failed",
    ]


@pytest.mark.long
def test_run_continues_without_nonfinite_worker_if_no_restarts(runner: Runner) -> None:
    ended = runner.run(NONFINITE_SCRIPT, "--restarts", "0", "--min-workers", "1", args=["2,3,4", "nan"])
    assert ended.code == 0, ended.err
    (died,) = [event for event in ended.events if event.get("kind") == "died"]
    assert died["text"].endswith("the other goes on without it")


@pytest.mark.slow
@pytest.mark.parametrize("options", ["--pace sync", pytest.param("--pace bounded:2", marks=pytest.mark.long)])
def test_mostly_nonfinite_gradients_end_run_with_advice(options: str, runner: Runner) -> None:
    ended = runner.run(NONFINITE_SCRIPT.replace("run.rank == 1 and", ""), *options.split(), args=["2,3,4,5", "nan"])
    assert ended.code == 6, ended.err
    assert "is NaN or infinite in weight" in ended.error
    assert "gradients are NaN or infinite on most workers" in ended.error
    assert "lower the learning rate, add --clip 1" in ended.error


@pytest.mark.long
def test_clip_option_matches_manual_clipping(clipped: CommandResult, runner: Runner) -> None:
    with_option = runner.run(NONFINITE_SCRIPT, "--clip", "0.01", args=["0", "nan"])
    assert with_option.code == 0, with_option.err
    actual, own = ((run.directory / "values.json").read_text() for run in (with_option, clipped))
    assert actual == own
