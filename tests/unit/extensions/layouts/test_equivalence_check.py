"""Claims about the fingerprints with which a pipeline is compared with its model."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

from paceline.extensions.layouts.equivalence_check import (
    BatchFingerprints,
    fingerprint_forward_backward,
    names_of_differing_values,
)


def fingerprint_with_buffer(values: torch.Tensor) -> BatchFingerprints:
    model = nn.Linear(1, 1)
    nn.init.ones_(model.weight)
    nn.init.ones_(model.bias)
    model.register_buffer("table", values)
    fingerprints = fingerprint_forward_backward(model, (torch.ones(1, 1),), {}, use_float64=False)
    assert torch.equal(model.table.isfinite(), values.isfinite())
    return fingerprints


@pytest.mark.parametrize("size", [2, 1024, 5000])
@pytest.mark.parametrize("change", ["first", "last", "swap", "infinite", "rounding"])
def test_fingerprints_differ_for_any_change_beyond_rounding(size: int, change: str) -> None:
    values = torch.linspace(0, 1, size, dtype=torch.float64)
    changed = values * (1 + 1e-12)
    match change:
        case "first":
            changed[0] += 0.01
        case "last":
            changed[-1] += 0.01
        case "swap":
            changed[[0, -1]] = changed[[-1, 0]]
        case "infinite":
            changed[0] = math.inf
    names = names_of_differing_values(fingerprint_with_buffer(values), fingerprint_with_buffer(changed), 1e-7)
    assert [name.endswith("the model.table") for name in names] == ([] if change == "rounding" else [True])
