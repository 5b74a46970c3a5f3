"""Approximates Adam's state by a rank-1 factorization, so that a worker can copy it over a slow network.

The first moment forgets within about ten steps, so the receiver begins with zeros. The second moment sets the size of
the steps. Its sums over rows and over columns suffice for that, as in Adafactor (Shazeer and Stern 2018).
"""

from __future__ import annotations

from typing import Any

import torch
from torch import optim

from paceline.errors import ConfigError

_ADAM_KEYS = {"step", "exp_avg", "exp_avg_sq"}
_FACTORS_KEY = "paceline_exp_avg_sq_factors"


def can_condense(optimizer: optim.Optimizer, parameter: torch.Tensor) -> bool:
    """True for the matrices and kernels of torch's Adam and AdamW, without AMSGrad."""
    is_adam = type(optimizer) in (optim.Adam, optim.AdamW)
    has_amsgrad = any(group.get("amsgrad") for group in optimizer.param_groups)
    return is_adam and not has_amsgrad and parameter.ndim > 1 and parameter.is_floating_point()


def condense_state(optimizer: optim.Optimizer, state: dict[str, Any]) -> dict[str, Any]:
    """Returns one parameter's ``state`` with two vectors in place of its moments, or else unchanged."""
    if state.keys() != _ADAM_KEYS or not can_condense(optimizer, state["exp_avg_sq"]):
        return state
    squares = state["exp_avg_sq"].flatten(1)
    rows = squares.sum(1, dtype=torch.float32)
    total = rows.sum()
    if not total.isfinite():  # one such value would spread to all others
        return state
    columns = squares.sum(0, dtype=torch.float32) / total.clamp_min(torch.finfo(torch.float32).tiny)
    return {"step": state["step"], _FACTORS_KEY: [rows, columns]}


def expand_state(parameter: torch.Tensor, state: dict[str, Any]) -> dict[str, Any]:
    """Undoes ``condense_state``, approximately. The moments get the shape of this worker's own ``parameter``. Raises
    ConfigError if the vectors do not fit it."""
    if _FACTORS_KEY not in state:
        return state
    match state[_FACTORS_KEY]:
        case [torch.Tensor() as rows, torch.Tensor() as columns] if _fit(rows, columns, parameter):
            squares = torch.empty_like(parameter).copy_(torch.outer(rows, columns).view(parameter.shape))
            others = {key: value for key, value in state.items() if key != _FACTORS_KEY}
            return others | {"exp_avg": torch.zeros_like(parameter), "exp_avg_sq": squares}
    raise ConfigError(f"received an optimizer's state that does not fit a parameter of shape {list(parameter.shape)}")


def _fit(rows: torch.Tensor, columns: torch.Tensor, parameter: torch.Tensor) -> bool:
    has_shapes = rows.shape == parameter.shape[:1] and columns.shape == (parameter.shape[1:].numel(),)
    return parameter.ndim > 1 and has_shapes and rows.dtype == columns.dtype == torch.float32
