"""Rebuilds a remote worker's optimizer and tensors from their description, after validating it."""

from __future__ import annotations

import mmap
from collections.abc import Sequence

import torch
from torch import nn, optim

from paceline.core.params import optimizers
from paceline.core.params.flat_layout import (
    ACTIVE_ROWS_ATTRIBUTE,
    DTYPES_BY_NAME,
    ParameterEntry,
    is_active_rows_weight,
    zeros_strided,
)
from paceline.errors import ConfigError
from paceline.network.tensor_inbox import MAX_INBOX_BYTES, ReceivedOptimizerState, make_meta_optimizer_state
from paceline.protocol.hosts.rpc_methods import OptimizerDescription, ParameterDescription
from paceline.system.segment import allocate_lazily


def rebuild_optimizer(description: OptimizerDescription) -> tuple[optim.Optimizer, dict[int, str], set[int]]:
    """Rebuilds a worker's optimizer. Also returns the parameters' names by ``id()``, and the ``id()`` of each parameter
    with sparse gradients. Raises ConfigError.

    The new parameters are zeros, and the state tensors have no values. The worker's values are requested later.
    """
    groups = optimizers.decode_hyperparameters(description.hyperparameters)
    for group in groups:
        group["params"] = []
    validate_tensor_descriptions(description.parameters)
    parameters = []
    names = {}
    sparse_param_ids = set()
    for param_description in description.parameters:
        if param_description.param_group >= len(groups):
            raise ConfigError(
                f"{param_description.name} has parameter group {param_description.param_group}; the optimizer has "
                f"{len(groups)}"
            )
        tensor = _make_lazy_zeros(param_description)
        parameter = nn.Parameter(tensor, requires_grad=tensor.is_floating_point() or tensor.is_complex())
        groups[param_description.param_group]["params"].append(parameter)
        parameters.append(parameter)
        names[id(parameter)] = param_description.name
        if param_description.is_sparse:
            sparse_param_ids.add(id(parameter))
    optimizer = optimizers.clone_optimizer({}, _import_optimizer_class(description.class_path), groups)
    set_optimizer_state(optimizer, make_meta_optimizer_state("state", description.state, parameters))
    return optimizer, names, sparse_param_ids


def non_embedding_parameters(optimizer: optim.Optimizer) -> list[nn.Parameter]:
    return [
        parameter
        for group in optimizer.param_groups
        for parameter in group["params"]
        if not is_active_rows_weight(parameter)
    ]


def add_embedding_placeholder(optimizer: optim.Optimizer) -> None:
    """Adds an empty parameter in place of a ``paceline.Embedding``, since an optimizer needs at least one parameter."""
    placeholder = nn.Parameter(torch.empty(0, device="cpu"))
    setattr(placeholder, ACTIVE_ROWS_ATTRIBUTE, None)
    optimizer.param_groups[0]["params"].append(placeholder)


def set_optimizer_state(optimizer: optim.Optimizer, state: ReceivedOptimizerState) -> None:
    optimizer.state.clear()
    for parameter, values in state:
        optimizer.state[parameter] = values


def validate_tensor_descriptions(entries: Sequence[ParameterDescription | ParameterEntry]) -> int:
    """Returns the total size of these tensors in bytes. Raises ConfigError for an invalid description."""
    size_bytes = 0
    for entry in entries:
        if (
            entry.dtype not in DTYPES_BY_NAME
            or len(entry.shape) != len(entry.stride)
            or min((*entry.shape, *entry.stride), default=0) < 0
        ):
            raise ConfigError(
                f"{entry.name} is invalid: {entry.dtype} of shape {entry.shape} with strides {entry.stride}"
            )
        last_offset = sum((size - 1) * step for size, step in zip(entry.shape, entry.stride, strict=True))
        size_bytes += (last_offset + 1) * DTYPES_BY_NAME[entry.dtype].itemsize if all(entry.shape) else 0
        if size_bytes > MAX_INBOX_BYTES:
            raise ConfigError(f"{entry.name} of shape {entry.shape} has more than {MAX_INBOX_BYTES >> 30} GB")
    return size_bytes


def make_zero_tensors(entries: Sequence[ParameterEntry]) -> list[torch.Tensor]:
    """Returns a tensor of zeros for each description in ``entries``. Raises ConfigError for an invalid description."""
    validate_tensor_descriptions(entries)
    return [_make_lazy_zeros(entry) for entry in entries]


def _make_lazy_zeros(entry: ParameterDescription | ParameterEntry) -> torch.Tensor:
    """Returns zeros that take memory only once they are written. Most are never written: they just describe a tensor of
    the worker."""
    size_bytes = validate_tensor_descriptions([entry])
    if size_bytes < mmap.PAGESIZE:
        return zeros_strided(entry.shape, entry.stride, entry.dtype)
    pages = allocate_lazily(size_bytes)
    return torch.frombuffer(pages, dtype=DTYPES_BY_NAME[entry.dtype]).as_strided_(entry.shape, entry.stride)


def _import_optimizer_class(path: str) -> type[optim.Optimizer]:
    try:
        optimizer_class = optimizers.import_optimizer_class(path)
    except ConfigError:
        optimizer_class = object
    if not issubclass(optimizer_class, optim.Optimizer):
        module, _, name = path.partition(":")
        raise ConfigError(
            f"the coordinator cannot import the optimizer class {name} from {module}",
            why="the coordinator updates the parameters",
            fix="put the class in a module next to the script, on all machines",
        )
    return optimizer_class
