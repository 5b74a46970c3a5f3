"""Opacus within a run: its noise is unknown to others, and it has one worker."""

from __future__ import annotations

from importlib.util import find_spec

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paceline.errors import ConfigError
from tests.support.jobs.driver import run_job

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_spec("opacus") is None, reason="Opacus is not installed (make ci installs it)"),
    pytest.mark.filterwarnings("ignore:Secure RNG turned off"),
    pytest.mark.filterwarnings("ignore:Full backward hook is firing"),
]


def train(run):
    """Returns the samples of each batch of an epoch, and the trained weights."""
    import opacus

    torch.manual_seed(0)
    model = nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = DataLoader(TensorDataset(torch.arange(60.0).view(20, 3)), batch_size=4)
    private = opacus.PrivacyEngine().make_private(
        module=model, optimizer=optimizer, data_loader=loader, noise_multiplier=1.0, max_grad_norm=1.0
    )
    private[1].__class__ = type("OwnOptimizer", (type(private[1]),), {})
    model, optimizer, loader = run.wrap(*private)
    assert optimizer.generator is not None
    drawn = []
    for (batch,) in loader:
        drawn.append(batch[:, 0].tolist())
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    return drawn, model.state_dict()["_module.weight"].clone()


def test_run_seed_reveals_neither_noise_nor_samples():
    (drawn, weights), (drawn_again, weights_again) = (run_job(train, workers=1, seed=7)[0] for _ in range(2))
    assert drawn != drawn_again
    assert not torch.equal(weights, weights_again)


def test_several_workers_are_rejected():
    with pytest.raises(ConfigError, match="the script uses Opacus, and the run has 2 workers"):
        run_job(train, workers=2)
