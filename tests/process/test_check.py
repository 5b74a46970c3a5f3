"""``paceline check`` passes a script that restarts exactly, names what differs in another, and writes no file."""

from __future__ import annotations

import re

import pytest

from tests.support.paths import ROOT
from tests.support.processes.runner import Runner

SCRIPT = """
import torch
from torch.utils.data import DataLoader, TensorDataset
import paceline

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
run = paceline.init()
loader = DataLoader(TensorDataset(torch.rand(16, 1)), batch_size=4, shuffle=True)
model, optimizer, loader = run.wrap(model, torch.optim.Adam(model.parameters()), loader)
seen = 0
for epoch in range(3):
    for (x,) in loader:
        optimizer.zero_grad()
        model(x).mean().backward()
        optimizer.step()
        seen += len(x)
        {after_step}
if run.is_main:
    torch.save(model.state_dict(), "trained.pt")
print(seen)
"""


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_exact_script_passes_and_leaves_no_file(runner: Runner) -> None:
    runner.write("train.py", SCRIPT.format(after_step="pass"))
    ended = runner.paceline("check", "--json", "--workers", "1", "train.py")
    same = {"agrees": True, "text": "same weights, variables and files", "not_compared": []}
    assert (ended.code, ended.json_output) == (
        0,
        {"steps": 12, "fault_step": 8, "runs_to_end": True, "interrupt": same, "kill": same},
    ), ended.err
    assert [path.name for path in runner.cwd.iterdir()] == ["train.py"]


@pytest.mark.long
@pytest.mark.timeout(600)
def test_file_that_a_restart_writes_again_is_named(runner: Runner) -> None:
    """Writes through ``os.open`` are not held back in repeated epochs."""
    write = "import os; os.write(os.open('steps.log', os.O_WRONLY | os.O_APPEND | os.O_CREAT), b'x')"
    runner.write("train.py", SCRIPT.format(after_step=write))
    ended = runner.paceline("check", "--json", "--workers", "1", "train.py")
    assert ended.code == 1, ended.err
    assert re.fullmatch(r"differs in the file steps.log \(\d+ bytes, not 12\)", ended.json_output["interrupt"]["text"])


@pytest.mark.long
@pytest.mark.timeout(600)
def test_script_for_torchrun_passes(runner: Runner) -> None:
    ended = runner.paceline("check", "--steps", "30", str(ROOT / "examples" / "mlp_ddp.py"))
    assert (ended.code, ended.out.count("same weights")) == (0, 2), ended.out + ended.err
    assert "compared in step 30, after one fault in step 20; later steps are not tried" in ended.out


COUNTED_STEPS = """
import queue, torch, paceline

model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(torch.rand(10, 1), batch_size=2)
model, optimizer, loader = paceline.init().wrap(model, torch.optim.SGD(model.parameters(), 0.1), loader)
losses = queue.Queue()
batches = iter(loader)
for step in range(12):
    if (x := next(batches, None)) is None:
        batches = iter(loader)
        x = next(batches)
    optimizer.zero_grad()
    loss = model(x).square().mean()
    loss.backward()
    optimizer.step()
    losses.put(loss.item())
"""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_counted_steps_with_unequal_shards_pass_and_library_object_is_named(runner: Runner) -> None:
    runner.write("train.py", COUNTED_STEPS)
    ended = runner.paceline("check", "--json", "--workers", "2", "train.py")
    assert (ended.code, ended.json_output["steps"]) == (0, 12), ended.out + ended.err
    assert ended.json_output["interrupt"]["not_compared"] == ["losses (not plain data)"]
