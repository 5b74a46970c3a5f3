"""Claims about a resumed run of `--hosts`, whose script skips finished epochs where repeating them adds nothing."""

from __future__ import annotations

import json
import re

import pytest

from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SCRIPT = """
import json, os, signal, sys
import torch, paceline
from torch.nn import functional

run = paceline.init()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Dropout(0.2), torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
data = torch.utils.data.TensorDataset(torch.randn(24, 3), torch.randn(24, 1))
model, optimizer, loader = run.wrap(model, optimizer, torch.utils.data.DataLoader(data, batch_size=4, shuffle=True))
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
criterion, history = functional.mse_loss, []

def train(epoch):
    total = 0.0
    for number, (x, y) in enumerate(loader):
        loss = criterion(model(x), y) * (1 + epoch / 100)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += loss.item()
        if (epoch, number, run.rank) == (39, 0, 0) and os.path.exists("stop"):
            os.remove("stop")
            os.system(f"{sys.executable} -m paceline stop > /dev/null & "
                      "until grep -qs interrupt runs/*/events.jsonl; do sleep 0.05; done")
    return total

for epoch in range(45):
    if epoch == 5:
        criterion = functional.l1_loss
    if epoch == 12:
        model[0].requires_grad_(False)
    total = train(epoch)
    history.append([epoch, run.sum(total)])
    schedule.step()
if run.is_main:
    json.dump([history, [parameter.tolist() for parameter in model.parameters()]], open("result.json", "w"))
"""


def test_resumed_script_skips_epochs_after_last_change_and_ends_bit_exact(runner: Runner) -> None:
    runner.write("train.py", SCRIPT)
    runner.write("stop", "")
    assert runner.paceline("run", "--hosts", "localhost:2", "train.py").code == 130
    resumed = runner.paceline("resume")
    assert resumed.code == 0, resumed.err
    skips = re.findall(r"worker (\d) skips the finished epochs (\d+) to (\d+)", json.dumps(resumed.events))
    assert sorted(skips) == [("0", "17", "39"), ("1", "17", "39")]
    result = (runner.cwd / "result.json").read_text()
    assert runner.paceline("run", "--hosts", "localhost:2", "train.py").code == 0
    assert result == (runner.cwd / "result.json").read_text()
