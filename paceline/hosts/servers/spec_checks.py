"""Validates the coordinator's description of an optimizer, before a server allocates memory for the optimizer."""

from __future__ import annotations

import math

import msgspec
from torch import optim

from paceline.config import MAX_BATCHES_PER_STEP, MAX_COMPENSATION, MAX_SERVERS
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.params import optimizers
from paceline.core.params.flat_layout import DTYPES_BY_NAME, FlatLayout
from paceline.core.params.optimizers import OptimizerStateItem
from paceline.errors import ConfigError
from paceline.hosts.links.rebuild_optimizer import validate_tensor_descriptions
from paceline.network.tensor_inbox import MAX_INBOX_BYTES
from paceline.paces import MAX_WORKERS
from paceline.protocol.partition import padded_size

_MAX_SETTINGS_BYTES = 2**24


def decode_optimizer_spec(data: bytes) -> OptimizerSpec:
    """Decodes the description of an optimizer. Raises ConfigError if the description is invalid."""
    try:
        spec = msgspec.msgpack.decode(data, type=OptimizerSpec)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ConfigError(f"received an invalid description of an optimizer: {error}") from None
    problem = _validate_spec_limits(spec) or _validate_layout(
        spec.param_layout, len(optimizers.decode_hyperparameters(spec.hyperparameters))
    )
    problem = problem or next(
        filter(None, (_validate_state_item(item, spec.param_layout) for item in spec.state_items)), None
    )
    if problem is None and not issubclass(
        optimizers.import_optimizer_class(spec.optimizer_class_path), optim.Optimizer
    ):
        problem = f"{spec.optimizer_class_path} is no optimizer"
    if problem is not None:
        raise ConfigError(f"received an invalid description of an optimizer: {problem}")
    return spec


def _validate_spec_limits(spec: OptimizerSpec) -> str | None:
    for name, count, min_value, max_value in (
        ("workers", spec.max_workers, 1, MAX_WORKERS),
        ("servers", spec.max_servers, 0, MAX_SERVERS),
        ("parts", spec.num_async_shards, 0, 2**16),
        ("shares", spec.max_shards, 0, 2**16),
        ("batches", spec.batches_per_step, 0, MAX_BATCHES_PER_STEP),
        ("hosts", spec.num_server_hosts, 1, MAX_SERVERS),
        ("bytes of settings", spec.max_hyperparameter_bytes, len(spec.hyperparameters), _MAX_SETTINGS_BYTES),
    ):
        if not min_value <= count <= max_value:
            return f"{count} {name}, not {min_value} to {max_value}"
    return None if 0 <= spec.delay_compensation <= MAX_COMPENSATION else f"compensation of {spec.delay_compensation}"


def _validate_layout(layout: FlatLayout, num_groups: int) -> str | None:
    validate_tensor_descriptions(layout.entries)
    sizes: dict[str, int] = {}
    for entry in layout.entries:
        size = math.prod(entry.shape)
        last_offset = (
            sum((count - 1) * step for count, step in zip(entry.shape, entry.stride, strict=True)) if size else 0
        )
        has_valid_rows = entry.sparse_row_length == 0 or (
            size and entry.shape[1:] == (entry.sparse_row_length,) and entry.stride == (entry.sparse_row_length, 1)
        )
        if (
            entry.numel != size
            or last_offset > max(size - 1, 0)
            or not has_valid_rows
            or not 0 <= entry.group_index < num_groups
        ):
            return f"{entry.name} of shape {entry.shape} in group {entry.group_index} of {num_groups}: {entry}"
        if entry.offset != sizes.get(entry.vector_name, 0):
            return f"{entry.name} from value {entry.offset} of vector {entry.vector_name}"
        sizes[entry.vector_name] = entry.offset + padded_size(size)
    return None if sizes == layout.vector_sizes else f"vectors of {layout.vector_sizes} values, which are of {sizes}"


def _validate_state_item(item: OptimizerStateItem, layout: FlatLayout) -> str | None:
    if (
        item.dtype not in DTYPES_BY_NAME
        or not 0 <= item.param_index < len(layout.entries)
        or min(item.shape, default=0) < 0
    ):
        return f"state {item}"
    fits = {
        "like": item.shape == layout.entries[item.param_index].shape,
        "tensor": math.prod(item.shape) * DTYPES_BY_NAME[item.dtype].itemsize <= MAX_INBOX_BYTES,
        "int": not item.shape,
        "float": not item.shape,
    }
    return None if fits.get(item.kind) else f"state {item}"
