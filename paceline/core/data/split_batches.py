"""Splits each of the script's batches into slices, one for each worker (``protocol/batch_split.py``).

If a batch has fewer samples than there are workers, some of its slices are empty.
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


def subdivide_batch_bounds(bounds: NDArray[np.int64], num_slices: int) -> NDArray[np.int64]:
    """Splits each batch [bounds[i], bounds[i + 1]) into ``num_slices`` slices, and returns the bounds of all slices."""
    return np.append(bounds[:-1, None] + np.arange(num_slices) * np.diff(bounds)[:, None] // num_slices, bounds[-1])


def regroup_untrained_samples(
    slice_bounds: NDArray[np.int64], num_trained_slices: Sequence[int]
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Returns the positions of the samples that are left after each worker has trained on its first slices, and the
    bounds of their batches.

    The steps that are left keep their batches. Slices that were missing from earlier steps are spread over these, so
    the number of steps stays. If batches would grow by more than half, those slices get steps of their own.
    """
    num_workers = len(num_trained_slices)
    sizes = np.diff(slice_bounds).reshape(-1, num_workers)
    num_steps = min(max(num_trained_slices), len(sizes))
    is_missing = np.arange(num_steps)[:, None] >= np.array(num_trained_slices)
    missing = np.flatnonzero(np.repeat(is_missing.ravel(), sizes[:num_steps].ravel()))
    bounds = slice_bounds[num_steps * num_workers :: num_workers]
    positions = np.arange(bounds[0], bounds[-1])
    bounds = bounds - bounds[0]
    num_batches = len(bounds) - 1
    if 0 < 2 * len(missing) <= num_batches * sizes.sum(axis=1).max(initial=0):
        num_added = np.arange(num_batches + 1) * len(missing) // num_batches
        return np.insert(positions, np.repeat(bounds[1:], np.diff(num_added)), missing), bounds + num_added
    added_sizes = (sizes[:num_steps] * is_missing).sum(axis=1)
    return np.append(positions, missing), np.append(bounds, bounds[-1] + np.cumsum(added_sizes[added_sizes > 0]))


def even_slice_sizes(size: int, num_slices: int) -> tuple[int, ...]:
    return tuple(stop - start for start, stop in pairwise(_even_bounds(size, num_slices)))


def split_index_batches(batches: Iterable[Sequence[Any]], num_slices: int) -> Iterator[Sequence[Any]]:
    """Splits each batch, a list of samples or of their indices, into ``num_slices`` slices, and yields the slices."""
    for batch in batches:
        yield from (batch[start:end] for start, end in pairwise(_even_bounds(len(batch), num_slices)))


def split_collated_batches(batches: Iterable[Any], num_slices: int, dummy_slices: list[Any]) -> Iterator[Any]:
    """Splits each collated batch into ``num_slices`` slices, and yields them. An empty slice is replaced by one dummy
    sample, which is also appended to ``dummy_slices``.
    """
    size = num_slices
    for batch in batches:
        check_batch_is_splittable(size, num_slices)
        size = count_samples(batch)
        for start, end in pairwise(_even_bounds(size, num_slices)):
            batch_slice = select_samples(batch, size, range(start, max(end, start + 1)))
            if start == end:
                dummy_slices.append(batch_slice)
            yield batch_slice


def _even_bounds(size: int, num_slices: int) -> list[int]:
    return [size * index // num_slices for index in range(num_slices + 1)]


def check_batch_is_splittable(size: int, num_slices: int) -> None:
    """Raises ConfigError if a batch that is not the last one has too few samples for the workers."""
    if size < num_slices:
        raise ConfigError(
            f"a batch of {size} cannot be divided among {num_slices} workers",
            why="--split-batches gives each worker a part of the script's batch",
            fix=f"a batch_size of {num_slices} or more; or --workers {size}",
        )


def select_samples(batch: Any, size: int, rows: Sequence[int]) -> Any:
    """Selects the samples ``rows`` from a batch of ``size`` samples, in its tensors, arrays and per-sample lists."""

    def is_list_of_samples(value: Any) -> bool:
        if not isinstance(value, list | tuple) or len(value) != size:
            return False
        return not (value and isinstance(value[0], Tensor | np.ndarray) and size in value[0].shape)

    def select(value: Any) -> Any:
        if isinstance(value, Tensor) and size in value.shape:
            return value.index_select(value.shape.index(size), torch.tensor(rows, device=value.device))
        if isinstance(value, np.ndarray) and size in value.shape:
            return value.take(rows, value.shape.index(size))
        return type(value)(value[row] for row in rows) if isinstance(value, list | tuple) else value

    return pytree.tree_map(select, batch, is_leaf=is_list_of_samples)
