"""paceline trains with every Python that people have: conda's lacks functions that others have."""

from __future__ import annotations

import subprocess

import pytest

from tests.support.paths import ROOT
from tests.support.processes.runner import Runner
from tests.versions import ENVIRONMENTS, find_conda

# As in the Pythons of conda-forge, which are compiled for an older C library.
AS_IN_CONDA = """
import fcntl, os, signal

for module, lacks in ((os, ("memfd_create", "MFD_", "pidfd_open")), (fcntl, ("F_ADD_SEALS", "F_GET_SEALS", "F_SEAL_")),
                      (signal, ("pidfd_send_signal",))):
    for name in [name for name in dir(module) if name.startswith(lacks)]:
        delattr(module, name)
"""

SCRIPT = """
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paceline

torch.manual_seed(0)
run = paceline.init()
model = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(TensorDataset(torch.randn(64, 4), torch.randn(64, 1)), batch_size=8)
model, optimizer, loader = run.wrap(model, optimizer, loader)
for x, y in loader:
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(x), y)
    loss.backward()
    optimizer.step()
    run.log(loss)
"""


@pytest.mark.long
def test_trains_without_functions_missing_in_conda_python(runner: Runner) -> None:
    runner.write("sitecustomize.py", AS_IN_CONDA)
    found = f"{runner.cwd}:{ROOT}"
    ended = runner.start_run(
        'import os\nassert not hasattr(os, "memfd_create")\n' + SCRIPT, "--workers", "2", PYTHONPATH=found
    ).end()
    assert ended.code == 0, ended.err
    assert ended.json_output["samples"] == 64


@pytest.mark.long
@pytest.mark.downloads
@pytest.mark.timeout(1200)  # installs PyTorch, if `make versions` has not done so
@pytest.mark.skipif(find_conda() is None, reason="needs micromamba, mamba or conda")
def test_trains_with_conda_forge_python(runner: Runner, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONPATH")  # so that the installed package trains, not this checkout
    python = next(environment for environment in ENVIRONMENTS if environment.name == "conda").python()
    runner.write("train.py", SCRIPT)
    for command in (
        ("doctor",),
        ("run", "--workers", "2", "--profile", "4", "train.py"),
        ("run", "--workers", "2", "--layout", "pipeline:2", "train.py"),
        ("run", "--workers", "2", "--servers", "1", "--pace", "async", "train.py"),
    ):
        ended = subprocess.run([python, "-m", "paceline", *command], cwd=runner.cwd, capture_output=True, text=True)
        assert ended.returncode == 0, ended.stdout + ended.stderr
