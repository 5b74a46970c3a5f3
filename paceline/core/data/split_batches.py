"""Splits each of the script's batches into slices (*pieces*), one for each worker (``--split-batches``).

If the last batch of an epoch has fewer samples than there are workers, some of its slices are empty.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils import _pytree as pytree

from paceline.core.data.sample_count import count_samples
from paceline.errors import ConfigError


def cut_into_pieces(bounds: NDArray[np.int64], pieces: int) -> NDArray[np.int64]:
    """Splits each batch [bounds[i], bounds[i + 1]) into ``pieces`` slices, and returns the bounds of all slices."""
    sizes = np.diff(bounds)
    _check(int(sizes[:-1].min(initial=pieces)), pieces)
    return np.append(bounds[:-1, None] + np.arange(pieces) * sizes[:, None] // pieces, bounds[-1])


def in_pieces(batches: Iterable[Sequence[Any]], pieces: int) -> Iterator[Sequence[Any]]:
    """Splits each batch, a list of samples or of their indices, into ``pieces`` slices, and yields the slices."""
    before = pieces
    for batch in batches:
        _check(before, pieces)
        before = len(batch)
        yield from (batch[start:end] for start, end in pairwise(_bounds(len(batch), pieces)))


def collated_in_pieces(batches: Iterable[Any], pieces: int, empty: list[Any]) -> Iterator[Any]:
    """Splits each collated batch into ``pieces`` slices, and yields them. An empty slice is replaced by one dummy
    sample, which is also appended to ``empty``.
    """
    size = pieces
    for batch in batches:
        _check(size, pieces)
        size = count_samples(batch)
        for start, end in pairwise(_bounds(size, pieces)):
            piece = take(batch, size, range(start, max(end, start + 1)))
            if start == end:
                empty.append(piece)
            yield piece


def _bounds(size: int, pieces: int) -> list[int]:
    return [size * piece // pieces for piece in range(pieces + 1)]


def _check(size: int, pieces: int) -> None:
    """Raises ConfigError if a batch that is not the last one has too few samples for the workers."""
    if size < pieces:
        raise ConfigError(
            f"a batch of {size} cannot be divided among {pieces} workers",
            why="--split-batches gives each worker a part of the script's batch",
            fix=f"a batch_size of {pieces} or more; or --workers {size}",
        )


def take(batch: Any, size: int, rows: Sequence[int]) -> Any:
    """Selects the samples ``rows`` from a batch of ``size`` samples, in its tensors, arrays and per-sample lists."""

    def is_list_of_samples(value: Any) -> bool:
        if not isinstance(value, list | tuple) or len(value) != size:
            return False
        return not (value and isinstance(value[0], Tensor | np.ndarray) and size in value[0].shape)

    def chosen(value: Any) -> Any:
        if isinstance(value, Tensor) and size in value.shape:
            return value.index_select(value.shape.index(size), torch.tensor(rows))
        if isinstance(value, np.ndarray) and size in value.shape:
            return value.take(rows, value.shape.index(size))
        return type(value)(value[row] for row in rows) if isinstance(value, list | tuple) else value

    return pytree.tree_map(chosen, batch, is_leaf=is_list_of_samples)
