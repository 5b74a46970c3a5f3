"""Finds out by a trial step which state an optimizer class keeps, and whether it accepts sparse gradients."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import optim

from paceline.core.params import sparse_gradients
from paceline.core.params.flat_layout import DTYPES, FlatLayout, ParameterEntry, dtype_name
from paceline.core.params.optimizers import Group, StateItem, clone, restore
from paceline.errors import ConfigError
from paceline.protocol.partition import ALIGN

# Keys of torch's optimizer state that have one value for a whole parameter.
_SCALARS = ("step", "eta", "mu", "mu_product")


def describe_state(
    table: FlatLayout,
    groups: list[Group],
    make: Callable[[list[Group]], optim.Optimizer],
    existing: Sequence[Mapping[str, Any]],
    *,
    elementwise: bool,
) -> tuple[StateItem, ...]:
    """Describes the optimizer's state for each parameter, from ``existing`` state or else from a trial step.

    For an ``elementwise`` optimizer, one trial per group and dtype is enough. Raises ConfigError.
    """
    found: list[StateItem] = []
    known: dict[tuple[int, str], list[StateItem]] = {}
    for index, entry in enumerate(table.entries):
        group = groups[entry.group]
        if any(isinstance(value, torch.Tensor) for value in existing[index].values()):
            items = items_of(existing[index], entry.shape, fused=bool(group.get("fused")), elementwise=elementwise)
        else:
            asked = (entry.group, entry.vector) if elementwise else (index, "")
            if asked not in known:
                known[asked] = probe(entry, group, make, elementwise=elementwise)
            items = known[asked]
        for item in items:
            shape = entry.shape if item.kind == "like" else item.shape
            found.append(StateItem(index, item.key, item.kind, item.dtype, shape))
    return tuple(found)


def probe(
    entry: ParameterEntry, group: Group, make: Callable[[list[Group]], optim.Optimizer], *, elementwise: bool
) -> list[StateItem]:
    """Returns the items of state that a trial step creates for one parameter. The caller sets ``StateItem.param``.
    ``elementwise``: tries only a small part of the parameter."""
    shape = entry.shape if not elementwise else (ALIGN, entry.row) if entry.row else (ALIGN,)
    # The dummy is filled with ones, since some classes keep less state if a parameter or gradient is 0.
    dummy = torch.ones(shape, dtype=DTYPES[entry.dtype])
    dummy.grad = torch.ones_like(dummy)
    if entry.row:
        dummy.grad = sparse_gradients.gradient_of(
            sparse_gradients.SparseGradient(torch.zeros(1, dtype=torch.int64), dummy[:1].clone()), shape
        )
    asked = make([group | {"params": [dummy]}])
    with sparse_gradients.unchecked():
        asked.step()
    return items_of(asked.state[dummy], shape, fused=bool(group.get("fused")), elementwise=elementwise)


def items_of(
    state: Mapping[str, Any], shape: tuple[int, ...], *, fused: bool = False, elementwise: bool = False
) -> list[StateItem]:
    """Describes one parameter's state. The caller sets ``StateItem.param``. Raises ConfigError for unknown values."""
    items = []
    for key, value in state.items():
        if isinstance(value, torch.Tensor):
            dtype = dtype_name(value.dtype, f"optimizer state {key!r}")
            if fused and key == "step":
                dtype = "float32"  # fused kernels need float32, whatever torch's default dtype is
            # True if this state has one value per parameter value. Decided by its key if ``elementwise``, else by its
            # shape.
            like = key not in _SCALARS if elementwise else tuple(value.shape) == shape and shape != ()
            kind = "like" if like else "tensor"
            items.append(StateItem(0, key, kind, dtype, tuple(value.shape)))
        elif isinstance(value, bool | int):
            items.append(StateItem(0, key, "int", "float64", ()))
        elif isinstance(value, float):
            items.append(StateItem(0, key, "float", "float64", ()))
        elif value is not None:
            raise ConfigError(
                f"the optimizer's state {key!r} is a {type(value).__name__}; it must be a tensor or a number",
                why="workers share the optimizer's state in memory that holds tensors and numbers only",
            )
    return items


def takes_rows(optimizer: optim.Optimizer, parameter: torch.Tensor, group: Group) -> bool:
    """True if the optimizer updates only those rows of ``parameter`` that are in a sparse gradient. Tries one step.

    False if the state would be a sparse tensor, like SGD's momentum: each step would then change every row ever used.
    Workers exchange such gradients as dense ones. Raises ConfigError if the class refuses sparse gradients.
    """
    name, existing = type(optimizer).__name__, optimizer.state.get(parameter) or {}
    if _has_sparse(existing):
        return False
    table = torch.zeros(1, parameter.shape[1], dtype=parameter.dtype)
    table.grad = sparse_gradients.gradient_of(
        sparse_gradients.SparseGradient(torch.zeros(1, dtype=torch.int64), table.clone()), table.shape
    )
    asked = clone(vars(optimizer), type(optimizer), [restore(group) | {"params": [table]}])
    for key, value in existing.items():
        # Replace the existing state by zeros: a trial needs no values, and they may be on another host.
        if isinstance(value, torch.Tensor):
            value = torch.zeros_like(value[:1] if value.shape == parameter.shape else value, device="cpu")
        asked.state[table][key] = value
    try:
        with sparse_gradients.unchecked():
            asked.step()
    except RuntimeError as error:
        raise ConfigError(
            f"{name} cannot train an embedding with sparse=True: {str(error).splitlines()[0]}",
            why="with sparse=True, workers exchange the embedding's gradient as a sparse tensor",
            fix="give the embeddings their own optimizer: SparseAdam, or SGD or Adagrad without weight_decay; or build "
            "them with sparse=False",
        ) from None
    return not _has_sparse(asked.state[table])


def _has_sparse(state: Mapping[str, Any]) -> bool:
    return any(isinstance(value, torch.Tensor) and value.is_sparse for value in state.values())
