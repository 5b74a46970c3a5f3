"""A pipeline on two hosts equals plain Python, with parameters that are built in memory and in files."""

from __future__ import annotations

import math
from contextlib import closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from paceline.core.memory.disk_tensors import _MIN_FILE_BYTES
from tests.support.processes.runner import Runner
from tests.support.thresholds.runs import TIMEOUT_S, format_hosts, start_hosts
from tests.support.thresholds.sizes import FACTORS

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT_S)]

WIDTH = math.isqrt(_MIN_FILE_BYTES // 8)
# Each stage has trained and frozen layers of both sizes.
SCRIPT = f"""
import torch, paceline
from safetensors.torch import save_file
from torch import nn

torch.set_default_dtype(torch.float64)
run = paceline.init()
torch.manual_seed(0)
model = nn.Sequential()
for hidden in {[int(factor * WIDTH) for factor in FACTORS.values()] * 2}:
    model.append(nn.Sequential(nn.Linear({WIDTH}, hidden), nn.Tanh(), nn.Linear(hidden, {WIDTH}).requires_grad_(False)))
are_in_files = torch.tensor([hasattr(block[0].weight, "_paceline_in_file") for block in model])
optimizer = torch.optim.Adam([each for each in model.parameters() if each.requires_grad], lr=1e-3)
loader = torch.utils.data.DataLoader(torch.randn(24, {WIDTH}), batch_size=8)
model, optimizer, loader = run.wrap(model, optimizer, loader)
for epoch in range(7):
    for inputs in loader:
        optimizer.zero_grad()
        (model(inputs) - inputs).square().mean().backward()
        optimizer.step()
weights = {{name: value.clone() for name, value in model.state_dict().items()}}
save_file(weights | {{"are_in_files": are_in_files}}, "result.safetensors")
"""


def test_pipeline_matches_one_process(tmp_path: Path) -> None:
    with start_hosts(2, tmp_path) as machines:
        machines.write("train.py", SCRIPT)
        options = "--hosts", format_hosts(machines), "--layout", "pipeline:2"
        ended = machines.paceline(0, "run", *options, "train.py").end()
        assert ended.code == 0, ended.out + ended.err
        actual = load_file(machines.disks[0] / "result.safetensors")
    with closing(Runner(tmp_path, TIMEOUT_S)) as runner:
        assert runner.python(str(runner.write("train.py", SCRIPT))).code == 0
    expected = load_file(tmp_path / "result.safetensors")
    assert actual.pop("are_in_files").tolist() == [False, True] * 2
    assert not expected.pop("are_in_files").any()
    torch.testing.assert_close(actual, expected)
