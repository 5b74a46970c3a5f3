"""Scripts that combine a library with ``run.wrap``, as version 0.2 advised, still train as one process does."""

from __future__ import annotations

import re
from importlib.util import find_spec

import pytest

from tests.support.paths import ROOT
from tests.support.processes.runner import Runner

RECIPES = ROOT / "tests" / "support" / "wrapping_recipes"


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "library"), [("wrapped_trainer.py", "transformers"), ("wrapped_lightning.py", "lightning")]
)
def test_library_script_matches_single_worker(name: str, library: str, runner: Runner) -> None:
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    runner.write(name, (RECIPES / name).read_text())
    counts = []
    for workers in ("1", "2"):
        ended = runner.run(name, "--workers", workers)
        assert ended.code == 0, ended.err
        assert ended.json_output["samples"] == 10 * 1500
        counts += map(int, re.findall(r"(\d+) of 297 digits are classified correctly", ended.out))
    alone, together = counts
    assert alone > 230
    # The gradient of an attention's key bias is nothing but rounding, which Adam makes as large as any other.
    assert together == pytest.approx(alone, abs=9)


@pytest.mark.slow
@pytest.mark.long
def test_wrapped_lightning_resumes_only_with_allow_changes(runner: Runner) -> None:
    pytest.importorskip("lightning")
    runner.write("train.py", (RECIPES / "wrapped_lightning.py").read_text())
    stopped = runner.run("train.py", "--workers", "1", "--steps", "20", "--checkpoint-every", "10")
    resume = ["resume", "--steps", "40", stopped.directory.name]
    refused = runner.paceline(*resume)
    assert "uses both run.wrap and Lightning cannot continue" in refused.error, refused.err
    assert runner.paceline(*resume, "--allow-changes").code == 0


@pytest.mark.slow
def test_accelerate_trains_each_sample_once_per_epoch(runner: Runner) -> None:
    pytest.importorskip("accelerate")
    script = """
import paceline, torch
from accelerate import Accelerator
from torch.utils.data import DataLoader, TensorDataset

run = paceline.init()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-5)
loader = DataLoader(TensorDataset(torch.arange(24.0)[:, None]), batch_size=4, shuffle=True)
accelerator = Accelerator()
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
model, optimizer, loader = run.wrap(model, optimizer, loader)
seen = []
for _ in range(3):
    for (inputs,) in loader:
        accelerator.backward(model(inputs).pow(2).mean())
        optimizer.step()
        optimizer.zero_grad()
        seen += inputs[:, 0].int().tolist()
print("seen", *seen)
"""
    ended = runner.run(script, "--workers", "2")
    assert ended.code == 0, ended.err
    assert ended.json_output["steps"] == 3 * 3
    both = [number for rank in range(2) for number in re.findall(r"^seen (.*)$", ended.log(rank), re.MULTILINE)]
    assert sorted(int(number) for line in both for number in line.split()) == sorted([*range(24)] * 3)
