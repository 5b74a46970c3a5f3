"""Reduces an update of any size to a few hundred numbers with about the same norm: a count sketch (Charikar et al.
2002).

The values are cut into rows of SKETCH_SIZE, and the rows are added up with fixed random signs. That is linear, so the
average of the workers' sketches is the sketch of their average. An update of at most SKETCH_SIZE values is kept whole.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

import torch

# A prime, so that the rows do not line up with those of a weight matrix. A squared norm is exact to about 6 %.
SKETCH_SIZE = 509


@torch.no_grad()
def count_sketch(parts: Iterable[tuple[int, torch.Tensor | None]]) -> bytes:
    """Returns SKETCH_SIZE float32 values. ``parts``: the size of each tensor, and its values; None stands for zeros."""
    sketch = torch.zeros(SKETCH_SIZE, dtype=torch.float32, device="cpu")
    position = 0
    for numel, values in parts:
        if values is not None:
            add_rows = _add_sparse_rows if values.is_sparse else _add_dense_rows
            sketch += add_rows(values, position).roll(position % SKETCH_SIZE).to(sketch)
        position += numel
    return sketch.numpy().tobytes()


def _add_dense_rows(values: torch.Tensor, seed: int) -> torch.Tensor:
    flat = (torch.view_as_real(values.resolve_conj()) if values.is_complex() else values).reshape(-1)
    num_rows, remainder = divmod(len(flat), SKETCH_SIZE)
    signs = _random_signs(seed, num_rows + 1).to(flat)
    total = signs[:num_rows] @ flat[: len(flat) - remainder].view(num_rows, SKETCH_SIZE)
    total[:remainder] += signs[num_rows] * flat[len(flat) - remainder :]
    return total


def _add_sparse_rows(table: torch.Tensor, seed: int) -> torch.Tensor:
    if table.sparse_dim() != 1:
        return _add_dense_rows(table.to_dense(), seed)
    values = table._values().flatten()
    width = table.numel() // len(table)
    positions = (table._indices()[0, :, None] * width + torch.arange(width, device=values.device)).flatten()
    signs = _random_signs(seed, table.numel() // SKETCH_SIZE + 1).to(values)
    return values.new_zeros(SKETCH_SIZE).index_add_(
        0, positions % SKETCH_SIZE, values * signs[positions // SKETCH_SIZE]
    )


@cache
def _random_signs(seed: int, count: int) -> torch.Tensor:
    bits = torch.randint(2, (count,), generator=torch.Generator().manual_seed(seed), dtype=torch.float32, device="cpu")
    return 2 * bits - 1
