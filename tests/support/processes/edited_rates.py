"""A script whose rates are edited between a checkpoint and its resume, and the check that the edit counts."""

from __future__ import annotations

import json
from pathlib import Path

from safetensors.torch import load_file

# Every gradient is 1, so a weight moves exactly if its rate is not 0. With EDITED set, the two rates are exchanged.
# Worker KILLED dies in the second epoch.
SWAPPED_RATES_SCRIPT = """
import json, os, signal

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

run = paceline.init()
rates = (0.0, 0.5) if "EDITED" in os.environ else (0.5, 0.0)
model = nn.ParameterDict({"first": torch.zeros(()), "second": torch.zeros(())})
groups = [{"params": [weight], "lr": rate} for weight, rate in zip(model.values(), rates)]
loader = DataLoader(TensorDataset(torch.arange(24.0)), batch_size=2)
model, optimizer, loader = run.wrap(model, torch.optim.SGD(groups), loader)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 100)
for epoch in range(5):
    for _ in loader:
        optimizer.zero_grad()
        sum(model.values()).backward()
        optimizer.step()
        scheduler.step()
        if epoch == 1 and os.environ.get("KILLED") == str(run.rank) and not os.path.exists("killed"):
            open("killed", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
if run.is_main:
    (run.directory / "weights.json").write_text(json.dumps([weight.item() for weight in model.values()]))
"""
NOTE = "note: SGD has changed since the checkpoint: lr 0.5 -> 0 in group 0, lr 0 -> 0.5 in group 1"


def assert_only_new_rates_were_used(directory: Path, checkpoint: Path) -> None:
    saved = load_file(checkpoint / "model.safetensors")
    first, second = json.loads((directory / "weights.json").read_text())
    assert first == saved["first"].item() < 0
    assert second < saved["second"].item() == 0
