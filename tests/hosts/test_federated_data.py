"""Federated averaging without a framework: hosts that keep their data, at ``--pace local`` with ``--data own``."""

from __future__ import annotations

import copy
import json

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from paceline.network.job_key import create_job_key_file
from tests.support.hosts.namespaces import Host
from tests.support.hosts.torchrun_command import torchrun
from tests.support.processes.runner import Runner

pytestmark = [pytest.mark.timeout(400), pytest.mark.long]

TRAIN = """\
import json, os
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import paceline

data = load_file(os.environ["DATA"])
torch.manual_seed(0)
model = nn.Linear(3, 1, dtype=torch.float64)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = DataLoader(TensorDataset(data["x"], data["y"]), batch_size=len(data["x"]) // 2)
run = paceline.init()
model, optimizer, loader = run.wrap(model, optimizer, loader)
for epoch in range(2):
    for x, y in loader:
        loss = nn.functional.mse_loss(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
print("weights", json.dumps(model.weight.tolist()))
"""


def test_federated_average_is_weighted_by_samples(runner: Runner, hosts: tuple[Host, Host]) -> None:
    create_job_key_file(runner.cwd / "job.key")
    runner.write("train.py", TRAIN)
    parts = [torch.randn(samples, 3, dtype=torch.float64) for samples in (20, 36)]
    for number, x in enumerate(parts):
        save_file({"x": x, "y": x.sum(1, keepdim=True) + number}, runner.cwd / f"host-{number}.safetensors")
    settings = {"PACELINE_JOB_KEY_FILE": "job.key", "PACELINE_PACE": "local:2", "PACELINE_DATA": "own"}
    started = [
        runner.start_in(
            host.exec_prefix,
            *torchrun("static", number, hosts),
            "train.py",
            DATA=f"host-{number}.safetensors",
            **settings,
        )
        for number, host in enumerate(hosts)
    ]
    for ended in [process.end() for process in started]:
        assert ended.code == 0, ended.err
        found = json.loads(next(line for line in ended.out.splitlines() if "weights" in line).partition("weights ")[2])
        torch.testing.assert_close(
            torch.tensor(found, dtype=torch.float64), expected_weights(runner), rtol=0, atol=1e-10
        )


def expected_weights(runner: Runner) -> torch.Tensor:
    """Returns the weights after two rounds of two local steps each."""
    torch.manual_seed(0)
    model = nn.Linear(3, 1, dtype=torch.float64)
    for _ in range(2):
        learnt = []
        for number in range(2):
            data, own = load_file(runner.cwd / f"host-{number}.safetensors"), copy.deepcopy(model)
            optimizer = torch.optim.SGD(own.parameters(), lr=0.1)
            for x, y in zip(data["x"].chunk(2), data["y"].chunk(2), strict=True):
                optimizer.zero_grad()
                nn.functional.mse_loss(own(x), y).backward()
                optimizer.step()
            learnt.append((own.state_dict(), len(data["x"]) / 56))
        model.load_state_dict({name: sum(w[name] * share for w, share in learnt) for name in model.state_dict()})
    return model.weight.detach()
