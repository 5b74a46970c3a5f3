"""Claims about trainings whose output nobody reads any more: they end as others do."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

TRAIN = """
import torch
from torch.utils.data import DataLoader, TensorDataset

import paceline

run = paceline.init()
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = DataLoader(TensorDataset(torch.ones(40, 3)), batch_size=2)
model, optimizer, loader = run.wrap(model, optimizer, loader)
for (x,) in loader:
    optimizer.zero_grad()
    model(x).mean().backward()
    optimizer.step()
    print("a step", flush=True)
"""
CASES = {
    "closed": "{command} >&- 2>&-",
    "full": "{command} >/dev/full",
    "the reader has enough": "{command} | head -1",
}


@pytest.mark.sampled
@pytest.mark.parametrize("line", CASES.values(), ids=CASES)
def test_a_training_outlives_its_output(tmp_path: Path, line: str) -> None:
    (tmp_path / "train.py").write_text(TRAIN)
    command = f"{sys.executable} -m paceline run --workers 2 train.py"
    shell = ["bash", "-c", f"set -o pipefail; {line.format(command=command)}"]
    done = subprocess.run(shell, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    (summary,) = tmp_path.glob("runs/*/summary.json")
    assert json.loads(summary.read_text())["status"] == "done"
