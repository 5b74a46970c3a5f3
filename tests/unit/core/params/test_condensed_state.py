"""Adam's condensed state keeps the sums of the second moment; other states stay as they are."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn, optim

from paceline.core.params.condensed_state import condense_state, expand_state
from paceline.errors import ConfigError


def take_step(gradient: torch.Tensor, make_optimizer=optim.AdamW) -> tuple[optim.Optimizer, nn.Parameter, dict]:
    parameter = nn.Parameter(torch.zeros_like(gradient))
    parameter.grad = gradient
    optimizer = make_optimizer([parameter])
    optimizer.step()
    return optimizer, parameter, optimizer.state[parameter]


@pytest.mark.parametrize(
    "gradient",
    [
        torch.outer(torch.arange(6.0), torch.arange(1.0, 9.0)),
        torch.outer(torch.arange(6.0), torch.arange(1.0, 9.0)).bfloat16(),
        torch.arange(8.0).view(1, 2, 2, 2).repeat(3, 1, 1, 1).contiguous(memory_format=torch.channels_last),
        torch.zeros(3, 4),
    ],
    ids=["matrix", "bfloat16", "channels_last", "zeros"],
)
def test_second_moment_of_rank_one_survives(gradient: torch.Tensor) -> None:
    optimizer, parameter, state = take_step(gradient)
    expanded = expand_state(parameter, condense_state(optimizer, state))
    torch.testing.assert_close(expanded, state | {"exp_avg": torch.zeros_like(gradient)}, check_stride=True)


def test_condensed_state_is_small_and_keeps_sums() -> None:
    optimizer, parameter, state = take_step(torch.randn(300, 200, generator=torch.Generator().manual_seed(0)))
    condensed = condense_state(optimizer, state)
    assert sum(tensor.numel() for tensor in torch.utils._pytree.tree_leaves(condensed)) == 1 + 300 + 200
    squares = expand_state(parameter, condensed)["exp_avg_sq"]
    for dim in range(2):
        torch.testing.assert_close(squares.sum(dim), state["exp_avg_sq"].sum(dim))


@pytest.mark.parametrize(
    ("gradient", "make_optimizer"),
    [
        (torch.ones(4), optim.AdamW),
        (torch.tensor([[1.0, 1e30], [1.0, 1.0]]), optim.AdamW),
        (torch.ones(2, 2, dtype=torch.complex64), optim.Adam),
        (torch.ones(2, 2), partial(optim.Adam, amsgrad=True)),
        (torch.ones(2, 2), optim.RAdam),
        (torch.ones(2, 2), partial(optim.SGD, momentum=0.9)),
    ],
    ids=["vector", "overflow", "complex", "amsgrad", "radam", "sgd"],
)
def test_other_states_stay_exact(gradient: torch.Tensor, make_optimizer) -> None:
    optimizer, parameter, state = take_step(gradient, make_optimizer)
    assert expand_state(parameter, condense_state(optimizer, state)) is state


@pytest.mark.parametrize("shape", [(), (3,), (4, 3), (3, 5)], ids=str)
def test_state_of_other_shape_is_refused(shape: tuple[int, ...]) -> None:
    optimizer, _, state = take_step(torch.ones(3, 4))
    with pytest.raises(ConfigError, match="does not fit"):
        expand_state(torch.zeros(shape), condense_state(optimizer, state))
