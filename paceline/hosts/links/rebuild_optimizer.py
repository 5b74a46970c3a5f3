"""Rebuilds a remote worker's optimizer and tensors from their description, after validating it."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn, optim

from paceline.core.params import optimizers
from paceline.core.params.flat_layout import DTYPES, WINDOW, ParameterEntry, is_window, zeros
from paceline.errors import ConfigError
from paceline.network.tensor_inbox import MAX_BYTES, SentState, without_values
from paceline.protocol.hosts.rpc_methods import Parameter, SharedOptimizer


def make(asked: SharedOptimizer) -> tuple[optim.Optimizer, dict[int, str], set[int]]:
    """Rebuilds a worker's optimizer. Also returns the parameters' names by ``id()``, and the ``id()`` of each parameter
    with sparse gradients. Raises ConfigError.

    The new parameters are zeros, and the state tensors have no values. The worker's values are requested later.
    """
    groups = optimizers.decode(asked.settings)
    for group in groups:
        group["params"] = []
    check(asked.parameters)
    parameters, names, with_rows = [], {}, set()
    for told in asked.parameters:
        if told.group >= len(groups):
            raise ConfigError(f"{told.name} has parameter group {told.group}; the optimizer has {len(groups)}")
        tensor = zeros(told.shape, told.stride, told.dtype)
        parameter = nn.Parameter(tensor, requires_grad=tensor.is_floating_point() or tensor.is_complex())
        groups[told.group]["params"].append(parameter)
        parameters.append(parameter)
        names[id(parameter)] = told.name
        if told.rows:
            with_rows.add(id(parameter))
    optimizer = optimizers.clone({}, _find(asked.optimizer), groups)
    set_state(optimizer, without_values("state", asked.state, parameters))
    return optimizer, names, with_rows


def parameters_of(optimizer: optim.Optimizer) -> list[nn.Parameter]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"] if not is_window(parameter)]


def add_window(optimizer: optim.Optimizer) -> None:
    """Adds an empty parameter in place of a ``paceline.Embedding``, since an optimizer needs at least one."""
    window = nn.Parameter(torch.empty(0))
    setattr(window, WINDOW, None)
    optimizer.param_groups[0]["params"].append(window)


def set_state(optimizer: optim.Optimizer, state: SentState) -> None:
    optimizer.state.clear()
    for parameter, values in state:
        optimizer.state[parameter] = values


def check(told: Sequence[Parameter | ParameterEntry]) -> int:
    """Returns the total size of these tensors in bytes. Raises ConfigError for an invalid description."""
    size_bytes = 0
    for one in told:
        if (
            one.dtype not in DTYPES
            or len(one.shape) != len(one.stride)
            or min((*one.shape, *one.stride), default=0) < 0
        ):
            raise ConfigError(f"{one.name} is invalid: {one.dtype} of shape {one.shape} with strides {one.stride}")
        last = sum((size - 1) * step for size, step in zip(one.shape, one.stride, strict=True))
        size_bytes += (last + 1) * DTYPES[one.dtype].itemsize if all(one.shape) else 0
        if size_bytes > MAX_BYTES:
            raise ConfigError(f"{one.name} of shape {one.shape} has more than {MAX_BYTES >> 30} GB")
    return size_bytes


def make_all(table: Sequence[ParameterEntry]) -> list[torch.Tensor]:
    """Returns a tensor of zeros for each description in ``table``. Raises ConfigError for an invalid description."""
    check(table)
    return [zeros(entry.shape, entry.stride, entry.dtype) for entry in table]


def _find(path: str) -> type[optim.Optimizer]:
    try:
        found = optimizers.find_class(path)
    except ConfigError:
        found = object
    if not issubclass(found, optim.Optimizer):
        module, _, name = path.partition(":")
        raise ConfigError(
            f"the coordinator cannot import the optimizer class {name} from {module}",
            why="the coordinator updates the parameters",
            fix="put the class in a module beside the script, on all machines",
        )
    return found
