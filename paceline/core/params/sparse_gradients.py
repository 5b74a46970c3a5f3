"""Writes, reads and averages the sparse gradients of embedding tables.

A worker stores such a gradient in two parts of shared memory. ``area``, int64[rows + 1], has a count and the row
numbers. The rows' values are at the start of the parameter's range in the gradient vector. So a step's cost depends on
the rows in use, not on the size of the table (as in Parallax, Kim et al. 2019).

Normally duplicate rows are summed, and row numbers ascend. If the optimizer only adds rows to the table (``raw``), the
rows stay unsorted, since sorting would take as long as the step; the count is then negative. In that format, the number
-1 - n stands for row n with the same values as the row before. All rows of an nn.EmbeddingBag bag have the same
gradient, so this saves most of what is sent to other hosts.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from paceline.errors import ConfigError

_CACHE_BYTES = 1 << 20  # a smaller table is probably in the CPU's cache
_LOOKED_AT = 512  # number of rows to examine for duplicates
# Fraction of duplicate rows in a sparse gradient above which summing them is faster than sending them at 1 Gbit/s.
_OFTEN = 1 / 8


class SparseGradient(NamedTuple):
    """A sparse gradient: row numbers int64[n] and values [n, row length]. ``unique``: the numbers are unique and
    ascending. ``which``, int64[n]: each row's index in ``values``, if several rows have the same values."""

    indices: torch.Tensor
    values: torch.Tensor
    unique: bool = True
    which: torch.Tensor | None = None

    @property
    def each(self) -> torch.Tensor:
        return self.values if self.which is None else self.values.index_select(0, self.which)

    def part(self, part: slice) -> SparseGradient:
        if self.which is None:
            return self._replace(indices=self.indices[part], values=self.values[part])
        return self._replace(indices=self.indices[part], which=self.which[part])

    def select(self, places: torch.Tensor) -> SparseGradient:
        """Returns the rows at the ascending positions ``places``, and drops values that no row uses."""
        indices = self.indices[places]
        if self.which is None:
            return self._replace(indices=indices, values=self.values[places])
        kept, which = torch.unique_consecutive(self.which[places], return_inverse=True)
        return self._replace(indices=indices, values=self.values[kept], which=which)

    @property
    def numbers(self) -> torch.Tensor:
        """The row numbers, encoded for storage: row n becomes -1 - n if its values equal the previous entry's."""
        if self.which is None:
            return self.indices
        numbers, which = self.indices.numpy(), self.which.numpy()
        told = numbers.copy()
        np.invert(told[1:], out=told[1:], where=which[1:] == which[:-1])
        return torch.from_numpy(told)


def gradient_of(rows: SparseGradient, size: Sequence[int]) -> torch.Tensor:
    """Returns the rows as a torch sparse tensor of this size. Copies the values only if several rows share them."""
    place, shape = rows.indices[None], tuple(size)
    return torch.sparse_coo_tensor(place, rows.each, shape, is_coalesced=rows.unique, check_invariants=False)


def parameters_with_rows(models: Iterable[nn.Module]) -> set[int]:
    """Returns the ids of the weights of the models' nn.Embedding and nn.EmbeddingBag with ``sparse=True``."""
    modules = [module for model in models for module in model.modules()]
    tables = [module for module in modules if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse]
    weights = [table.weight for table in tables]
    return {id(w) for w in weights if w.dim() == 2 and w.numel() and w.is_contiguous()}


def unchecked() -> AbstractContextManager[Any]:
    """Returns a context that turns off torch's sparse tensor invariant checks, and the warning about them."""
    return torch.sparse.check_sparse_tensor_invariants(False)


def check(gradient: torch.Tensor, shape: Sequence[int], what: str) -> None:
    """Raises ConfigError if the gradient does not have ``shape``, or has sparse indices out of range. torch does not
    check these indices, so a step could access memory out of bounds.
    """
    if tuple(gradient.shape) != tuple(shape):
        raise ConfigError(f"{what} has shape {list(gradient.shape)}; it must be {list(shape)}")
    if not gradient.is_sparse or not gradient._nnz():
        return
    for indices, size in zip(gradient._indices(), shape, strict=False):
        check_numbers(indices, size, what)


def check_numbers(numbers: torch.Tensor, size: int, what: str) -> None:
    low, high = (int(bound) for bound in torch.aminmax(numbers)) if len(numbers) else (0, -1)
    if low < 0 or high >= size:
        raise ConfigError(f"{what} has row {low if low < 0 else high}; there are rows 0 to {size - 1}")


def write(
    area: torch.Tensor, values: torch.Tensor, gradient: torch.Tensor | None, *, raw: bool = False, travels: bool = False
) -> torch.Tensor:
    """Writes a table's gradient to a worker's shared memory, and returns the written values. Row numbers go to
    ``area``, and rows to ``values``. Of a dense gradient (as with tied weights), writes the nonzero rows.

    Duplicate rows are summed, unless ``raw`` is set and they fit. ``travels``: the gradient will be sent to another
    host, so equal consecutive rows are stored once, or else duplicates are summed if there are many.
    """
    if gradient is None:
        area[0] = 0
        return values[:0]
    if gradient.is_sparse and gradient.sparse_dim() == 1:
        indices, rows = gradient._indices()[0], gradient._values()
        if rows.data_ptr() == values.data_ptr():
            return rows  # the gradient is in shared memory already
        raw = raw and not gradient.is_coalesced() and len(indices) < len(area)
        if raw and travels and _share_values(rows):
            return lay(area, values, _shared(indices, rows))
        if not gradient.is_coalesced() and (not raw or (travels and _come_often(indices))):
            indices, rows, *_ = summed(indices, rows)
    else:
        raw = False
        gradient = gradient.to_dense() if gradient.is_sparse else gradient
        indices = gradient.ne(0).any(1).nonzero()[:, 0]
        rows = gradient[indices]
    return lay(area, values, SparseGradient(indices, rows, unique=not raw))


def lay(area: torch.Tensor, values: torch.Tensor, some: SparseGradient) -> torch.Tensor:
    """Writes a sparse gradient to shared memory: row numbers to ``area``, rows to ``values``. Returns the rows."""
    count = some.indices.shape[0]
    values[: some.values.numel()].view(some.values.shape).copy_(some.values, non_blocking=True)
    area[1 : count + 1].copy_(some.numbers, non_blocking=True)
    area[0] = count if some.unique else -count
    return some.values


def _share_values(values: torch.Tensor) -> bool:
    """True if many rows have the same values as the row before. Examines only the first few hundred."""
    if values.device.type != "cpu" or not values.is_contiguous() or not values.numel():
        return False
    few = _equal(values[:_LOOKED_AT])
    return bool(np.count_nonzero(few) >= _OFTEN * max(len(few), 1))


def _equal(values: torch.Tensor) -> Any:
    """Returns bool[n - 1]: whether each row after the first is bitwise equal to the row before."""
    bits: Any = values.detach().view(torch.int32).numpy()
    if bits.shape[1] % 2 == 0:
        bits = bits.view(np.int64)
    differ = bits[1:] != bits[:-1]
    if differ.shape[1] % 8 == 0:
        differ = differ.view(np.int64) != 0  # compares eight values at once, in a fifth of the time of ``any``
    return ~(differ[:, 0] if differ.shape[1] == 1 else differ.any(axis=1))


def _shared(indices: torch.Tensor, values: torch.Tensor) -> SparseGradient:
    """Returns the rows, with values stored only once for consecutive equal rows."""
    again = np.zeros(len(values), dtype=bool)
    again[1:] = _equal(values)
    first = torch.from_numpy((~again).nonzero()[0])
    return SparseGradient(indices, values.index_select(0, first), unique=False, which=torch.from_numpy(_places(again)))


def _places(again: Any) -> Any:
    """Returns each row's index in the stored values. ``again``: True for a row that equals the row before."""
    which = (~again).cumsum()
    which -= 1
    return which


def _come_often(indices: torch.Tensor) -> bool:
    """True if many row numbers are duplicates. Examines only the first few hundred."""
    few = indices[:_LOOKED_AT]
    return len(torch.unique(few)) <= (1 - _OFTEN) * len(few)


def of_numbers(numbers: torch.Tensor, values: torch.Tensor, unique: bool) -> SparseGradient:
    """Decodes a stored sparse gradient, without validating it or copying ``values``. A negative number -1 - n stands
    for row n with the same values as the row before.
    """
    count = numbers.shape[0]
    if not unique:
        told = numbers.numpy()
        again = told < 0
        if np.count_nonzero(again):
            indices = torch.from_numpy(np.maximum(told, ~told)).to(torch.int64)
            which = _places(again)
            return SparseGradient(indices, values[: int(which[-1]) + 1], unique=False, which=torch.from_numpy(which))
    return SparseGradient(numbers.to(torch.int64), values[:count], unique)


def stray(numbers: torch.Tensor, size: int, *, unique: bool) -> int | None:
    """Returns a stored row number that is invalid for a table of ``size`` rows, or None if all are valid."""
    if not len(numbers):
        return None
    low, high = (int(bound) for bound in torch.aminmax(numbers))
    shares = low < 0 and not unique
    if shares and int(numbers[0]) < 0:
        return int(numbers[0])
    if high >= size:
        return high
    return low if low < (-size if shares else 0) else None


def count_values(numbers: torch.Tensor) -> int:
    """Returns how many rows of values are stored for these row numbers. Equal consecutive rows are stored once."""
    return int(np.count_nonzero(numbers.numpy() >= 0))


class SharedSparseGradient(NamedTuple):
    """A sparse gradient as stored in shared memory: row numbers (see ``SparseGradient.numbers``), values [m, row
    length]."""

    numbers: torch.Tensor
    values: torch.Tensor
    unique: bool

    @classmethod
    def of(cls, rows: SparseGradient) -> SharedSparseGradient:
        return cls(rows.numbers, rows.values, rows.unique)

    @classmethod
    def at(cls, area: torch.Tensor, values: torch.Tensor, row: int) -> SharedSparseGradient:
        """Returns views of the sparse gradient in a worker's shared memory. ``row``: the length of a row."""
        count = int(area[0])
        numbers = area[1 : abs(count) + 1]
        size = count if count >= 0 else count_values(numbers)
        return cls(numbers, values[: size * row].view(-1, row), count >= 0)

    @property
    def rows(self) -> SparseGradient:
        return of_numbers(*self)


def between(whole: SparseGradient, start: int, stop: int, size: int) -> SparseGradient:
    """Returns the gradient of rows ``[start, stop)``, renumbered from 0. ``size``: rows in the whole table."""
    if start == 0 and stop == size:
        return whole
    if not whole.unique:
        numbers = whole.indices.numpy()
        is_in = numbers < stop if start == 0 else numbers >= start
        if start > 0 and stop < size:
            is_in &= numbers < stop
        among = is_in.nonzero()[0]  # numpy's nonzero takes a sixth of the time of torch's
        indices, places = torch.from_numpy(numbers[among] - start), torch.from_numpy(among)
        which = places if whole.which is None else whole.which[places]
        if 2 * whole.values.shape[0] < len(among):
            return SparseGradient(indices, whole.values, unique=False, which=which)
        return SparseGradient(indices, whole.values.index_select(0, which), unique=False)
    indices, rows, *_ = whole
    first, last = torch.searchsorted(indices, torch.tensor([start, stop])).tolist()
    indices = indices[first:last]
    return SparseGradient(indices - start if start else indices, rows[first:last])


def average(sources: Sequence[SparseGradient], shares: Sequence[float], wide: torch.dtype) -> SparseGradient:
    """Returns the weighted sum of sparse gradients, added in their order. ``wide``: the dtype for sums."""
    indices = torch.cat([source.indices for source in sources])
    if not any(source.unique for source in sources) and wide == sources[0].values.dtype:
        return _all_of(indices, sources, shares)
    scaled = torch.cat([source.each.to(wide) * share for source, share in zip(sources, shares, strict=True)])
    averaged = summed(indices, scaled)
    return averaged._replace(values=averaged.values.to(sources[0].values.dtype))


def _all_of(indices: torch.Tensor, sources: Sequence[SparseGradient], shares: Sequence[float]) -> SparseGradient:
    scaled = torch.cat([source.values * share for source, share in zip(sources, shares, strict=True)])
    if all(source.which is None for source in sources):
        return SparseGradient(indices, scaled, unique=False)
    which, before = [], 0
    for source in sources:
        own = torch.arange(len(source.indices)) if source.which is None else source.which
        which.append(own + before)
        before += len(source.values)
    return SparseGradient(indices, scaled, unique=False, which=torch.cat(which))


def fetch(table: torch.Tensor, indices: torch.Tensor) -> None:
    """Prefetches these rows of a large table into the CPU's cache. This gather loads a dozen rows in parallel, while
    torch's later row-by-row loop would load only one or two.
    """
    if table.numel() * table.itemsize > _CACHE_BYTES:
        table[:, 0].index_select(0, indices)


def add(table: torch.Tensor, rows: SparseGradient, rate: float) -> None:
    """Adds the rows times ``rate`` to a table, like plain SGD. Takes half the time of adding a sparse tensor."""
    values = rows._replace(values=rows.values * rate).each
    table.scatter_add_(0, rows.indices[:, None].expand_as(values), values)


def summed(indices: torch.Tensor, values: torch.Tensor) -> SparseGradient:
    """Returns the rows in ascending order, with duplicates summed. Twice as fast as torch's ``coalesce``."""
    ascending, order = torch.sort(indices, stable=True)
    unique, place, counts = torch.unique_consecutive(ascending, return_inverse=True, return_counts=True)
    if len(unique) == len(indices):
        return SparseGradient(ascending, values.index_select(0, order))
    first = counts.cumsum(0) - counts
    again = torch.ones(len(indices), dtype=torch.bool, device=indices.device).index_fill_(0, first, value=False)
    again = again.nonzero()[:, 0]
    sums = values.index_select(0, order.index_select(0, first))
    place, rest = place.index_select(0, again), values.index_select(0, order.index_select(0, again))
    return SparseGradient(unique, sums.scatter_add_(0, place[:, None].expand_as(rest), rest))
