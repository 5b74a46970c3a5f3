"""A run never drops the only copy of its trained weights."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import paceline
from tests.support.processes.runner import Runner

SETUP = """
import torch
from safetensors.torch import save_file
from torch import nn
torch.manual_seed(0)
x = torch.randn(80, 4)
data = torch.utils.data.TensorDataset(x, 3 * x[:, :1])
model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.1), nn.Linear(4, 1))
model[0].bias.requires_grad_(False)
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
"""
LOOP = """
for epoch in range(2):
    for inputs, targets in loader:
        optimizer.zero_grad()
        (net(inputs) - targets).square().mean().backward()
        optimizer.step()
"""
WRAPPED = """
import paceline
run = paceline.init()
net, optimizer, loader = run.wrap(model, optimizer, torch.utils.data.DataLoader(data, batch_size=8))
rank, barrier = run.rank, run.barrier
"""
UNCHANGED = """
torch.distributed.init_process_group("gloo")
net = torch.nn.parallel.DistributedDataParallel(model)
loader = torch.utils.data.DataLoader(data, batch_size=8, sampler=torch.utils.data.DistributedSampler(data))
rank, barrier = torch.distributed.get_rank(), torch.distributed.barrier
"""
SAVE = """
if rank == 0:
    save_file(model.state_dict(), "model.safetensors")
"""
TORCH_GROUPS = ("--process-groups", "torch")
KINDS = {"wrapped": WRAPPED, "unchanged": UNCHANGED}


def load_weights(path: object) -> dict[str, torch.Tensor]:
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.1), nn.Linear(4, 1))
    return paceline.load_model(model, str(path)).state_dict()


@pytest.mark.parametrize(
    ("kind", "pace", "ending"),
    [
        ("wrapped", "local:3", ""),
        ("unchanged", "sync", "barrier()"),
        pytest.param("wrapped", "sync", "barrier()", marks=pytest.mark.long),
        pytest.param("wrapped", "overlap:4", "", marks=pytest.mark.long),
    ],
)
def test_resume_after_a_typo_in_the_save_line_trains_nothing(runner: Runner, kind: str, pace: str, ending: str) -> None:
    script = SETUP + KINDS[kind] + LOOP + SAVE + ending
    options = "--workers", "2", "--pace", pace
    runner.write("train.py", script)
    whole = runner.paceline("run", "--run-dir", "whole", *options, "train.py")
    assert (whole.code, [*runner.cwd.glob("whole/*/last-weights")]) == (0, []), whole.err
    expected = load_file((runner.cwd / "model.safetensors").rename(runner.cwd / "whole.safetensors"))

    runner.write("train.py", script.replace("state_dict", "statedict"))
    failed = runner.paceline("run", *options, "train.py")
    assert "statedict" in failed.error
    assert "lacks the state" not in failed.out + failed.err
    assert "/checkpoints/step-00000010')\n  next    paceline resume" in failed.out + failed.err

    runner.write("train.py", script)
    done = runner.paceline("resume")
    assert (done.code, len(done.metrics)) == (0, len(failed.metrics)), done.out + done.err
    assert "continues after step 10" in done.out + done.err
    torch.testing.assert_close(load_file(runner.cwd / "model.safetensors"), expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("kind", "ending"),
    [("wrapped", ""), ("unchanged", "assert rank\nbarrier()"), pytest.param("unchanged", "", marks=pytest.mark.long)],
)
def test_last_weights_are_kept_if_another_model_is_saved(runner: Runner, kind: str, ending: str) -> None:
    save = SAVE.replace("model.state_dict()", "{name: -each for name, each in model.state_dict().items()}")
    runner.write("train.py", SETUP + KINDS[kind] + LOOP + save + ending)
    done = runner.paceline("run", "--workers", "2", *TORCH_GROUPS * (kind == "unchanged"), "train.py")
    assert done.code == bool(ending), done.out + done.err
    assert "/last-weights/step-00000010')\n" in done.out + done.err
    kept = {name: -each for name, each in load_weights(done.directory).items()}
    torch.testing.assert_close(kept, load_file(runner.cwd / "model.safetensors"), rtol=0, atol=0)
    assert not (done.directory / "checkpoints").exists()


@pytest.mark.long
def test_saved_model_on_torch_groups_is_not_kept_twice(runner: Runner) -> None:
    runner.write("train.py", SETUP + UNCHANGED + LOOP + SAVE)
    done = runner.paceline("run", "--workers", "2", *TORCH_GROUPS, "train.py")
    assert (done.code, (done.directory / "last-weights").exists()) == (0, False), done.out + done.err


DIVERGES = "        model[3].weight.register_hook(lambda gradient: gradient / (run.step < 6))"
STEP_RAISES = """
class Failing(torch.optim.SGD):
    def step(self, closure=None):
        assert self.param_groups[0]["lr"], "the rate is 0"
        return super().step(closure)
optimizer = Failing(model.parameters(), lr=0.05)
"""


@pytest.mark.parametrize(
    ("before", "after", "pace", "error"),
    [
        ("", DIVERGES, "sync", "training diverged"),
        *(
            pytest.param(*each, marks=pytest.mark.long)
            for each in [
                ("", DIVERGES, "async", "training diverged"),
                (STEP_RAISES, "    optimizer.param_groups[0]['lr'] = 0", "sync", "the rate is 0"),
                (STEP_RAISES, "    optimizer.param_groups[0]['lr'] = 0", "async", "the rate is 0"),
                ("", "barrier() if rank else run.sum(1)", "sync", ""),
            ]
        ),
    ],
    ids=["diverges", "diverges-async", "step", "step-async", "other-calls"],
)
def test_error_in_a_step_or_of_paceline_keeps_the_weights(
    runner: Runner, before: str, after: str, pace: str, error: str
) -> None:
    runner.write("train.py", SETUP + before + WRAPPED + LOOP + after)
    failed = runner.paceline("run", "--workers", "2", "--pace", pace, "--restarts", "0", "train.py")
    assert error in failed.error
    assert "/last-weights/step-" in failed.out + failed.err
    kept = load_weights(failed.directory)
    assert kept["1.num_batches_tracked"] > 0
    assert all(each.isfinite().all() for each in kept.values())


@pytest.mark.long
@pytest.mark.parametrize("pace", ["sync", "local:3", "overlap:4", "async"])
def test_step_limit_keeps_the_last_weights(runner: Runner, pace: str) -> None:
    runner.write("train.py", SETUP + (WRAPPED if pace == "async" else UNCHANGED) + LOOP + SAVE * (pace != "async"))
    done = runner.paceline("run", "--workers", "2", "--pace", pace, "--steps", "7", "train.py")
    assert done.code == 0, done.err
    assert load_weights(done.directory / "last-weights" / "step-00000007")["1.num_batches_tracked"] > 0


@pytest.mark.long
def test_exception_of_one_worker_within_a_period_keeps_the_last_average(runner: Runner) -> None:
    runner.write("train.py", SETUP + WRAPPED + LOOP + "        assert rank or run.step < 4")
    failed = runner.paceline("run", "--workers", "2", "--pace", "local:3", "--restarts", "0", "train.py")
    assert "AssertionError" in failed.error
    assert load_weights(failed.directory / "last-weights" / "step-00000003")


def test_resume_has_each_push_to_a_store_once(runner: Runner) -> None:
    before = "store = run.store(count=torch.zeros(1))\nstore.push(count=torch.tensor([100.0]))\n"
    push = "        store.push(count=torch.ones(1))\n"
    script = SETUP + WRAPPED + before + LOOP.replace("        optimizer.zero", push + "        optimizer.zero")
    script += "run.barrier()\nprint('count', store.pull('count').item())\n"
    runner.write("train.py", script.replace("step()", "step()\n        assert run.step < 7"))
    assert runner.paceline("run", "--workers", "2", "--restarts", "0", "train.py").code == 1
    runner.write("train.py", script)
    done = runner.paceline("resume")
    assert "continues after step 7" in done.out + done.err
    assert "count 220.0" in done.out, done.out + done.err
