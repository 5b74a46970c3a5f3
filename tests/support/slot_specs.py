"""Small parameter tables and the specifications of their shared memory."""

from __future__ import annotations

import msgspec
import torch

from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.params.flat_layout import FlatLayout, ParameterEntry
from paceline.core.params.optimizers import OptimizerStateItem
from paceline.protocol.partition import padded_size


def make_table(parameters: list[tuple[tuple[int, ...], str]], *, with_rows: bool = False) -> FlatLayout:
    """``with_rows``: gradients of all that is two-dimensional come as sparse rows."""
    entries: list[ParameterEntry] = []
    sizes: dict[str, int] = {}
    for number, (shape, dtype) in enumerate(parameters):
        size = torch.Size(shape).numel()
        stride = tuple(torch.empty(shape, device="meta").stride())
        entry = ParameterEntry(
            f"p{number}", shape, stride, dtype, 0, 0, size, shape[1] if with_rows and size and len(shape) == 2 else 0
        )
        entries.append(msgspec.structs.replace(entry, offset=sizes.get(entry.vector_name, 0)))
        sizes[entry.vector_name] = entries[-1].offset + padded_size(size)
    return FlatLayout(tuple(entries), sizes)


def make_spec(
    table: FlatLayout,
    items: list[OptimizerStateItem],
    workers: int,
    servers: int,
    settings_bytes: int,
    parts: int = 0,
    *,
    whole: bool = False,
) -> OptimizerSpec:
    return OptimizerSpec(
        table, "torch.optim.sgd:SGD", whole, b"", settings_bytes, tuple(items), workers, servers, parts
    )
