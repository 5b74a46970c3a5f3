"""Claims about noticing what torch's ``_version`` does not tell: writing to ``parameter.data``."""

from __future__ import annotations

import torch
from torch import nn

from paceline.core.exchange import data_access


def test_reading_and_replacing_data_is_counted_and_does_what_torch_does() -> None:
    data_access.watch()
    parameter = nn.Parameter(torch.ones(3))
    before, version = data_access.uses(), parameter._version
    parameter.data.clamp_(max=0.5)
    assert parameter.tolist() == [0.5] * 3
    assert parameter._version == version  # so a comparison is needed
    parameter.data = torch.zeros(3)
    assert parameter.tolist() == [0.0] * 3
    assert data_access.uses() == before + 2


def test_an_ordinary_step_uses_no_data() -> None:
    """Else every step would compare all parameters."""
    data_access.watch()
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    before = data_access.uses()
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.ones(2, 3)).sum().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    model.load_state_dict(model.state_dict())
    assert data_access.uses() == before


def test_values_that_paceline_sets_itself_are_not_counted() -> None:
    data_access.watch()
    parameter, before = nn.Parameter(torch.ones(3)), data_access.uses()
    data_access.replace(parameter, torch.zeros(3))
    assert parameter.tolist() == [0.0] * 3
    assert data_access.uses() == before
