"""Warnings of recurrent states that are carried from batch to batch."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Any

import pytest
import torch
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

from paceline.core.advice.order_and_rnn_checks import warn_on_carried_rnn_state
from tests.support.jobs.driver import run_job

WINDOWS = torch.randn(8, 5, 3, 1, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


class Forecaster(nn.Module):
    def __init__(self, kind: type[nn.RNNBase]) -> None:
        super().__init__()
        self.layer = kind(1, 4).double()
        self.state: Any = None

    def forward(self, window: torch.Tensor) -> torch.Tensor:
        """Returns the error of a forecast that is always the last value."""
        output, state = self.layer(window, self.state)
        self.state = tuple(one.detach() for one in state) if isinstance(state, tuple) else state.detach()
        return (output[:-1].mean(-1, keepdim=True) - window[1:]).square().mean()


def train_forecaster(windows: Iterable[Any], model: nn.Module, optimizer: Any) -> torch.Tensor:
    for (window,) in windows:
        optimizer.zero_grad()
        model(window).backward()
        optimizer.step()
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def test_block_assignment_keeps_recurrent_state_consecutive() -> None:
    first = Forecaster(nn.LSTM)

    def body(run: Any) -> torch.Tensor:
        model = copy.deepcopy(first)
        loader = DataLoader(TensorDataset(WINDOWS), batch_size=None)
        return train_forecaster(*reversed(run.wrap(optim.SGD(model.parameters(), lr=0.1), model, loader)))

    model = copy.deepcopy(first)  # both parts side by side are one batch of one process
    halves = torch.cat([WINDOWS[:4], WINDOWS[4:]], dim=2)
    expected = train_forecaster([(window,) for window in halves], model, optim.SGD(model.parameters(), lr=0.1))
    for result in run_job(body, workers=2, assign="block"):
        torch.testing.assert_close(result, expected, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU])
@pytest.mark.parametrize(("carries", "says"), [("to the next batch", 1), ("within a batch", 0)])
def test_carried_recurrent_state_warns_once(kind: type[nn.RNNBase], carries: str, says: int) -> None:
    model, notices = Forecaster(kind), []
    batches = 0
    warn_on_carried_rnn_state(model, lambda: batches, notices.append)
    for window in WINDOWS[:3]:
        batches += 1
        if carries == "within a batch":
            model.state = None
        model(window)
        model(window)
    assert len(notices) == says
