"""Validates the coordinator's description of an optimizer, before a server allocates memory for the optimizer."""

from __future__ import annotations

import math

import msgspec
from torch import optim

from paceline.config import MAX_BATCHES_PER_STEP, MAX_COMPENSATION
from paceline.config_values import MAX_SERVERS
from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.params import optimizers
from paceline.core.params.flat_layout import DTYPES, FlatLayout
from paceline.core.params.optimizers import StateItem
from paceline.errors import ConfigError
from paceline.hosts.links.rebuild_optimizer import check
from paceline.network.tensor_inbox import MAX_BYTES
from paceline.paces import MAX_WORKERS
from paceline.protocol.partition import padded

_MAX_SETTINGS_BYTES = 2**24


def decode(data: bytes) -> OptimizerSpec:
    """Decodes the description of an optimizer. Raises ConfigError if the description is invalid."""
    try:
        spec = msgspec.msgpack.decode(data, type=OptimizerSpec)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ConfigError(f"received an invalid description of an optimizer: {error}") from None
    mistake = _mistaken_count(spec) or _mistaken_table(spec.table, len(optimizers.decode(spec.settings)))
    mistake = mistake or next(filter(None, (_mistaken_state(item, spec.table) for item in spec.state)), None)
    if mistake is None and not issubclass(optimizers.find_class(spec.optimizer), optim.Optimizer):
        mistake = f"{spec.optimizer} is no optimizer"
    if mistake is not None:
        raise ConfigError(f"received an invalid description of an optimizer: {mistake}")
    return spec


def _mistaken_count(spec: OptimizerSpec) -> str | None:
    for what, count, least, most in (
        ("workers", spec.workers, 1, MAX_WORKERS),
        ("servers", spec.servers, 0, MAX_SERVERS),
        ("parts", spec.parts, 0, 2**16),
        ("shares", spec.shares, 0, 2**16),
        ("batches", spec.batches, 0, MAX_BATCHES_PER_STEP),
        ("hosts", spec.hosts, 1, MAX_SERVERS),
        ("bytes of settings", spec.settings_bytes, len(spec.settings), _MAX_SETTINGS_BYTES),
    ):
        if not least <= count <= most:
            return f"{count} {what}, not {least} to {most}"
    return None if 0 <= spec.compensate <= MAX_COMPENSATION else f"compensation of {spec.compensate}"


def _mistaken_table(table: FlatLayout, groups: int) -> str | None:
    check(table.entries)
    sizes: dict[str, int] = {}
    for entry in table.entries:
        size = math.prod(entry.shape)
        last = sum((count - 1) * step for count, step in zip(entry.shape, entry.stride, strict=True)) if size else 0
        is_as_rows = entry.row == 0 or (size and entry.shape[1:] == (entry.row,) and entry.stride == (entry.row, 1))
        if entry.size != size or last > max(size - 1, 0) or not is_as_rows or not 0 <= entry.group < groups:
            return f"{entry.name} of shape {entry.shape} in group {entry.group} of {groups}: {entry}"
        if entry.offset != sizes.get(entry.vector, 0):
            return f"{entry.name} from value {entry.offset} of vector {entry.vector}"
        sizes[entry.vector] = entry.offset + padded(size)
    return None if sizes == table.sizes else f"vectors of {table.sizes} values, which are of {sizes}"


def _mistaken_state(item: StateItem, table: FlatLayout) -> str | None:
    if item.dtype not in DTYPES or not 0 <= item.param < len(table.entries) or min(item.shape, default=0) < 0:
        return f"state {item}"
    fits = {
        "like": item.shape == table.entries[item.param].shape,
        "tensor": math.prod(item.shape) * DTYPES[item.dtype].itemsize <= MAX_BYTES,
        "int": not item.shape,
        "float": not item.shape,
    }
    return None if fits.get(item.kind) else f"state {item}"
