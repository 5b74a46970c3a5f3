"""A job computes the same whatever torch's default dtype and device are. `make defaults` tries many more jobs."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn, optim

from tests.support.jobs.driver import run_job


@pytest.mark.parametrize("optimizer_class", [optim.Adam, optim.NAdam])
def test_defaults_do_not_change_result(optimizer_class: Any) -> None:
    initial = nn.Linear(8, 1)
    inputs = torch.randn(2, 16, 8)

    def train(device: str) -> list[list[Any]]:
        def body(run: Any) -> list[Any]:
            model = copy.deepcopy(initial)
            optimizer = optimizer_class(model.parameters())
            with torch.device(device):
                model, optimizer = run.wrap(model, optimizer)
                for _ in range(3):
                    optimizer.zero_grad()
                    model(inputs[run.rank]).square().mean().backward()
                    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                    optimizer.step()
            return [parameter.tolist() for parameter in model.parameters()]

        return run_job(body)

    expected = train("cpu")
    torch.set_default_dtype(torch.bfloat16)
    try:
        assert train("meta") == expected
    finally:
        torch.set_default_dtype(torch.float32)
