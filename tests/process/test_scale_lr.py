"""``--scale-lr`` reaches the rows of embeddings and unchanged scripts, and the metrics show its factor."""

from __future__ import annotations

import pytest

from tests.support.processes.runner import CommandResult, Runner
from tests.support.processes.two_optimizers import train

pytestmark = pytest.mark.slow

EMBEDDING_SCRIPT = """
import sys, torch, paceline
run = paceline.init()
torch.manual_seed(0)
model = torch.nn.Sequential(paceline.Embedding(4), torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), float(sys.argv[1]))
model, optimizer, loader = run.wrap(model, optimizer, torch.utils.data.DataLoader(torch.arange(24) % 5, 4))
for ids in loader:
    optimizer.zero_grad()
    (model(ids) - 1).square().mean().backward()
    optimizer.step()
with torch.no_grad():
    print("rows", model.eval()(torch.arange(5)).tolist())
"""
# The gradients of the two ranks are orthogonal.
DDP_SCRIPT = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1, bias=False))
optimizer = torch.optim.SGD(model.parameters(), 1.0)
for step in range(3):
    optimizer.zero_grad()
    model(torch.eye(2)[dist.get_rank(), None]).sum().backward()
    READ
    optimizer.step()
"""


def test_embedding_rows_train_as_with_higher_rate(runner: Runner) -> None:
    scaled, higher = (
        runner.run(EMBEDDING_SCRIPT, *options, args=[lr])
        for options, lr in ((["--scale-lr", "linear"], "0.125"), ([], "0.25"))
    )
    assert "warning" not in scaled.out + scaled.err
    (rows,) = (line for line in scaled.out.splitlines() if line.startswith("rows"))
    assert rows in higher.out


@pytest.mark.parametrize("read", ["pass", "print(model.module.weight.grad.norm())"])
def test_unchanged_script_is_measured_before_gradients_are_averaged(read: str, runner: Runner) -> None:
    ended = runner.run(DDP_SCRIPT.replace("READ", read), "--scale-lr", "auto")
    assert [metric["values"]["lr_scale"] for metric in ended.metrics if "values" in metric] == [1, 2, 2]


@pytest.mark.parametrize("pace", ["sync", "local:2"])
def test_other_optimizer_keeps_rate_with_one_note(pace: str, runner: Runner) -> None:
    script = DDP_SCRIPT.replace("READ", "pass").replace("SGD", "Adadelta")
    ended = runner.run(script, "--scale-lr", "auto", "--pace", pace)
    assert not any("lr_scale" in metric.get("values", ()) for metric in ended.metrics)
    assert (ended.out + ended.err).count("Adadelta keeps its learning rate") == 1


@pytest.mark.parametrize("optimizer", ["SGD", "Adadelta"])
def test_divided_batches_show_no_factor_and_no_note(optimizer: str, runner: Runner) -> None:
    script = EMBEDDING_SCRIPT.replace("paceline.Embedding(4)", "torch.nn.Embedding(5, 4)").replace("SGD", optimizer)
    ended = runner.run(script, "--scale-lr", "auto", "--split-batches", args=["0.1"])
    assert "scale" not in ended.out + ended.err + str(ended.metrics)


@pytest.mark.parametrize("script", ["wrap", pytest.param("ddp", marks=pytest.mark.long)])
def test_back_off_is_noted_once_despite_kill_and_resume(script: str, runner: Runner) -> None:
    outputs = []

    def paceline(*arguments: str) -> CommandResult:
        ended = runner.paceline(*arguments)
        outputs.append(ended.out + ended.err)
        return ended

    kill = runner.write("kill-30", "")
    first, second = train(paceline, runner.cwd, script, "--workers 2 --pace local:4 --scale-lr auto", stops=(14,))
    assert not kill.exists()
    assert first["weights"] == second["weights"]
    assert [output.count("lowers its factor") for output in outputs] == [1, 0]
