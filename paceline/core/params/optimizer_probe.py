"""Runs a trial step to find out which state an optimizer class keeps, and whether it accepts sparse gradients."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import optim

from paceline.core.params import sparse_gradients
from paceline.core.params.default_device import cpu_as_default_device
from paceline.core.params.flat_layout import DTYPES_BY_NAME, FlatLayout, ParameterEntry, dtype_name
from paceline.core.params.optimizers import (
    OptimizerStateItem,
    ParamGroup,
    bind_empty_closure,
    clone_optimizer,
    lists_to_tuples,
)
from paceline.errors import ConfigError
from paceline.protocol.partition import ALIGN

# Keys of torch's optimizer state that have one value for a whole parameter.
_SCALAR_STATE_KEYS = ("step", "eta", "mu", "mu_product")


def describe_optimizer_state(
    layout: FlatLayout,
    groups: list[ParamGroup],
    make_optimizer: Callable[[list[ParamGroup]], optim.Optimizer],
    existing_states: Sequence[Mapping[str, Any]],
    *,
    elementwise: bool,
) -> tuple[OptimizerStateItem, ...]:
    """Describes the optimizer's state for each parameter, from ``existing_states`` or else from a trial step.

    For an ``elementwise`` optimizer, one trial per group and dtype is enough. Raises ConfigError.
    """
    all_items: list[OptimizerStateItem] = []
    probe_cache: dict[tuple[int, str], list[OptimizerStateItem]] = {}
    for index, entry in enumerate(layout.entries):
        group = groups[entry.group_index]
        if any(isinstance(value, torch.Tensor) for value in existing_states[index].values()):
            items = describe_param_state(
                existing_states[index], entry.shape, fused=bool(group.get("fused")), elementwise=elementwise
            )
        else:
            cache_key = (entry.group_index, entry.vector_name) if elementwise else (index, "")
            if cache_key not in probe_cache:
                probe_cache[cache_key] = _probe_together([entry], groups, make_optimizer, elementwise=elementwise)[0]
            items = probe_cache[cache_key]
        for item in items:
            shape = entry.shape if item.kind == "like" else item.shape
            all_items.append(OptimizerStateItem(index, item.key, item.kind, item.dtype, shape))
    return tuple(all_items)


def probe_custom_state(
    entries: Sequence[ParameterEntry],
    groups: list[ParamGroup],
    make_optimizer: Callable[[list[ParamGroup]], optim.Optimizer],
) -> list[list[OptimizerStateItem]]:
    """Calls ``step()`` on a trial optimizer, and returns the state entries that it creates for each parameter.

    Steps one parameter at a time to save memory. Steps all at once if the state depends on the other parameters, as
    with one momentum buffer for a whole param group.
    """
    probe = partial(_probe_together, groups=groups, make_optimizer=make_optimizer, elementwise=False)
    smallest = [*{entry.group_index: entry for entry in sorted(entries, key=lambda each: -each.numel)}.values()]
    smallest.sort(key=lambda entry: entry.group_index)

    def own_items(items: list[OptimizerStateItem]) -> list[OptimizerStateItem]:
        return [item for item in items if item.key.partition(".")[0] != "group"]  # see ``unsharded_step.py``

    alone = [own_items(probe([entry])[0]) for entry in smallest]
    if [*map(own_items, probe(smallest * 2))] == alone * 2:
        return [probe([entry])[0] for entry in entries]
    return probe(entries)


def _probe_together(
    entries: Sequence[ParameterEntry],
    groups: list[ParamGroup],
    make_optimizer: Callable[[list[ParamGroup]], optim.Optimizer],
    *,
    elementwise: bool,
) -> list[list[OptimizerStateItem]]:
    """Returns the items of state that one trial step creates for each of these parameters. The caller sets
    ``OptimizerStateItem.param_index``. If ``elementwise``, the trial uses only a small part of each parameter."""
    dummies = [_make_dummy(entry, elementwise=elementwise) for entry in entries]
    dummies_by_group = defaultdict[int, list[torch.Tensor]](list)
    for entry, dummy in zip(entries, dummies, strict=True):
        dummies_by_group[entry.group_index].append(dummy)
    with sparse_gradients.no_invariant_checks(), cpu_as_default_device():
        optimizer = make_optimizer([groups[index] | {"params": params} for index, params in dummies_by_group.items()])
        bind_empty_closure(optimizer.step)()
    return [
        describe_param_state(
            optimizer.state[dummy],
            tuple(dummy.shape),
            fused=bool(groups[entry.group_index].get("fused")),
            elementwise=elementwise,
        )
        for entry, dummy in zip(entries, dummies, strict=True)
    ]


def _make_dummy(entry: ParameterEntry, *, elementwise: bool) -> torch.Tensor:
    shape = (
        entry.shape if not elementwise else (ALIGN, entry.sparse_row_length) if entry.sparse_row_length else (ALIGN,)
    )
    # The dummy is filled with ones, since some classes keep less state if a parameter or gradient is 0.
    dummy = torch.ones(shape, dtype=DTYPES_BY_NAME[entry.dtype], device="cpu")
    dummy.grad = torch.ones_like(dummy)
    if entry.sparse_row_length:
        dummy.grad = sparse_gradients.to_sparse_tensor(
            sparse_gradients.SparseGradient(torch.zeros(1, dtype=torch.int64, device="cpu"), dummy[:1].clone()), shape
        )
    return dummy


def describe_param_state(
    state: Mapping[str, Any], shape: tuple[int, ...], *, fused: bool = False, elementwise: bool = False
) -> list[OptimizerStateItem]:
    """Describes one parameter's state. The caller sets ``OptimizerStateItem.param_index``. Raises ConfigError for
    values of an unsupported type."""
    items = []
    for key, value in state.items():
        if isinstance(value, torch.Tensor):
            dtype = dtype_name(value.dtype, f"optimizer state {key!r}")
            if fused and key == "step":
                dtype = "float32"  # fused kernels need float32, whatever torch's default dtype is
            # True if this state tensor has one value per element of the parameter. The key decides this for an
            # elementwise optimizer, and the shape for any other.
            is_elementwise = (
                key not in _SCALAR_STATE_KEYS if elementwise else tuple(value.shape) == shape and shape != ()
            )
            kind = "like" if is_elementwise else "tensor"
            items.append(OptimizerStateItem(0, key, kind, dtype, tuple(value.shape)))
        elif isinstance(value, bool | int):
            items.append(OptimizerStateItem(0, key, "int", "float64", ()))
        elif isinstance(value, float):
            items.append(OptimizerStateItem(0, key, "float", "float64", ()))
        elif value is not None:
            raise ConfigError(
                f"the optimizer's state {key!r} is a {type(value).__name__}; it must be a tensor or a number",
                why="workers share the optimizer's state in memory that holds tensors and numbers only",
            )
    return items


def supports_sparse_update(optimizer: optim.Optimizer, parameter: torch.Tensor, group: ParamGroup) -> bool:
    """True if the optimizer updates only those rows of ``parameter`` that are in a sparse gradient. Tries one step.

    False if the state would be a sparse tensor, like SGD's momentum: each step would then change every row ever used.
    Workers exchange such gradients as dense ones. Raises ConfigError if the class refuses sparse gradients.
    """
    name = type(optimizer).__name__
    existing = optimizer.state.get(parameter) or {}
    if _has_sparse_tensor(existing):
        return False
    table = torch.zeros(1, parameter.shape[1], dtype=parameter.dtype, device="cpu")
    table.grad = sparse_gradients.to_sparse_tensor(
        sparse_gradients.SparseGradient(torch.zeros(1, dtype=torch.int64, device="cpu"), table.clone()), table.shape
    )
    trial_optimizer = clone_optimizer(vars(optimizer), type(optimizer), [lists_to_tuples(group) | {"params": [table]}])
    for key, value in existing.items():
        # Replace the existing state with zeros: the trial does not need the real values, which may be on another host.
        if isinstance(value, torch.Tensor):
            value = torch.zeros_like(value[:1] if value.shape == parameter.shape else value, device="cpu")
        trial_optimizer.state[table][key] = value
    try:
        with sparse_gradients.no_invariant_checks(), cpu_as_default_device():
            bind_empty_closure(trial_optimizer.step)()
    except RuntimeError as error:
        raise ConfigError(
            f"{name} cannot train an embedding with sparse=True: {str(error).splitlines()[0]}",
            why="with sparse=True, workers exchange the embedding's gradient as a sparse tensor",
            fix="give the embeddings their own optimizer: SparseAdam, or SGD or Adagrad without weight_decay; or build "
            "them with sparse=False",
        ) from None
    return not _has_sparse_tensor(trial_optimizer.state[table])


def _has_sparse_tensor(state: Mapping[str, Any]) -> bool:
    return any(isinstance(value, torch.Tensor) and value.is_sparse for value in state.values())
