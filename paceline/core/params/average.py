"""Averages the workers' gradients, for a chunk of the parameters at a time.

    g = sum over workers w of  (n_w / N) g_w,   n_w: samples of worker w,   N = sum of n_w

Gradients are added in rank order, so the result is bitwise the same however the parameters are sharded. A single
gradient is not copied.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import torch

from paceline.core.params import compiled, sparse_gradients
from paceline.core.params.compiled import Unaveraged
from paceline.core.params.flat_layout import FlatLayout, same_bits
from paceline.core.params.sparse_gradients import SharedSparseGradient, SparseGradient
from paceline.protocol.partition import ALIGN, Piece

WIDE = {torch.float16: torch.float32, torch.bfloat16: torch.float32}  # dtypes in which 16-bit gradients are summed

Vectors = Mapping[str, torch.Tensor]


class SlotGradient(Protocol):
    """A worker's gradient in shared memory: flat vectors, and the row numbers of sparse gradients
    (core/params/sparse_gradients.py). An optional attribute ``is_zero`` has a flag for each fixed-size run of values: 1
    if all are zero.
    """

    gradient: dict[str, torch.Tensor]
    rows: dict[int, torch.Tensor]


@dataclass(frozen=True, slots=True)
class Average:
    """A weighted mean of gradients that is not computed yet. ``shares``: the coefficients, which sum to one. ``factor``
    scales the result. ``computed_on`` (the parameters that a stale gradient was computed on) and ``strength`` are for
    delay compensation.

    With two hosts, a source may itself be the Average of one host's gradients.
    """

    sources: Sequence[SlotGradient | Average]
    shares: Sequence[float]
    computed_on: Vectors | None = None
    strength: float = 0.0
    factor: float = 1.0
    # cache: parameter index -> each source's sparse gradient.
    rows: dict[int, list[SparseGradient]] = field(default_factory=dict)


class Averaging:
    """Averages gradients for slices of the parameters (``pieces``): dense slices, or one range of rows of a table with
    sparse gradients. If ``whole``, gradients get the shapes of their parameters.
    """

    def __init__(self, table: FlatLayout, vectors: Vectors, pieces: Sequence[Piece], *, whole: bool) -> None:
        self._table, self._vectors, self._pieces, self._whole = table, vectors, pieces, whole
        # Cache: id(vectors) -> (vectors, a view of each parameter slice in them).
        self._aliases: dict[int, tuple[Vectors, list[torch.Tensor]]] = {}
        self._unaveraged: dict[object, Unaveraged] = {}  # cache for ``unaveraged``; key: ids of the gradients

    def dense(self, average: Average) -> list[torch.Tensor]:
        """Returns the averaged gradient of each parameter slice. A single gradient is not copied."""
        given = [
            self.dense(source) if isinstance(source, Average) else self.pieces_of(source.gradient)
            for source in average.sources
        ]
        if average.computed_on is not None:
            now, before = self.pieces_of(self._vectors), self.pieces_of(average.computed_on)
            return [
                torch.addcmul(g, g * g, w - w_c, value=average.strength)
                for g, w, w_c in zip(given[0], now, before, strict=True)
            ]
        if len(given) == 1 and average.factor == 1.0:
            return given[0]
        return [_mean(gradients, average.shares, average.factor) for gradients in zip(*given, strict=True)]

    def unaveraged(self, average: Average) -> Unaveraged:
        """Returns the workers' gradients and their coefficients for steps.c, which averages them during the step."""
        hosts = [average]
        if any(isinstance(one, Average) for one in average.sources):
            hosts = [one if isinstance(one, Average) else Average([one], [1.0]) for one in average.sources]
        if len(hosts) > 2 or average.computed_on is not None:
            return Unaveraged([[self.dense(average)]])
        gradients = [[one.gradient for one in host.sources if not isinstance(one, Average)] for host in hosts]
        key = tuple(tuple(map(id, host)) for host in gradients)
        if key not in self._unaveraged:
            flags = [getattr(one, "is_zero", None) for host in hosts for one in host.sources]
            is_zero = [self._flags_of(one) for one in flags if one is not None]
            pieces = [[self.pieces_of(one) for one in host] for host in gradients]
            self._unaveraged[key] = Unaveraged(pieces, is_zero if len(is_zero) == len(flags) else ())
        known = self._unaveraged[key]
        known.set([share for host in hosts for share in host.shares], average.shares[-1], average.factor)
        return known

    def _flags_of(self, is_zero: torch.Tensor) -> list[torch.Tensor]:
        return [is_zero[(self._table.entries[one.param].offset + one.start) // ALIGN :] for one in self._pieces]

    def pieces_of(self, vectors: Vectors) -> list[torch.Tensor]:
        """Returns a view of each parameter slice in ``vectors``: flat, [rows, row length], or in the parameter's
        shape.
        """
        if id(vectors) not in self._aliases:
            pieces = [self._alias(piece, vectors) for piece in self._pieces]
            self._aliases[id(vectors)] = vectors, pieces  # keeps ``vectors`` alive, so its id stays unique
        return self._aliases[id(vectors)][1]

    def _alias(self, piece: Piece, vectors: Vectors) -> torch.Tensor:
        entry = self._table.entries[piece.param]
        stop = min(piece.stop, entry.size) if entry.row else piece.stop
        values = vectors[entry.vector][entry.offset + piece.start : entry.offset + stop]
        if entry.row:
            return values.view(-1, entry.row)
        return values.as_strided(entry.shape, entry.stride, values.storage_offset()) if self._whole else values

    def rows(self, average: Average) -> SparseGradient:
        """Returns the averaged sparse gradient of the table rows that this object covers, renumbered from 0."""
        (piece,) = self._pieces
        entry = self._table.entries[piece.param]
        first, end = piece.start // entry.row, min(piece.stop, entry.size) // entry.row
        whole = slice(entry.offset, entry.offset + entry.size)
        if piece.param not in average.rows:
            average.rows[piece.param] = [
                SharedSparseGradient.at(source.rows[piece.param], source.gradient[entry.vector][whole], entry.row).rows
                for source in average.sources
                if not isinstance(source, Average)  # a nested Average (of one host) has only dense gradients
            ]
        given = [sparse_gradients.between(source, first, end, entry.rows) for source in average.rows[piece.param]]
        dtype = self._vectors[entry.vector].dtype
        return given[0] if len(given) == 1 else sparse_gradients.average(given, average.shares, WIDE.get(dtype, dtype))

    def pushed(self, average: Average) -> compiled.PushedRows | None:
        """Returns the workers' sparse gradients without averaging them, for a step that only adds rows to the table.
        Returns None if skipping the average could change the rounding, or if the C code is not compiled.
        """
        (piece,) = self._pieces
        entry = self._table.entries[piece.param]
        sources = [one for one in average.sources if not isinstance(one, Average)]
        areas = [source.rows[piece.param] for source in sources]
        are_summed = len(areas) > 1 and any(int(area[0]) > 0 for area in areas)
        if compiled.native is None or are_summed or len(sources) < len(average.sources):
            return None
        values = [source.gradient[entry.vector][entry.offset :] for source in sources]
        first, end = piece.start // entry.row, min(piece.stop, entry.size) // entry.row
        return compiled.PushedRows(areas, values, average.shares, first, end)


def _mean(gradients: Sequence[torch.Tensor], shares: Sequence[float], factor: float = 1.0) -> torch.Tensor:
    """Returns the weighted sum of the gradients times ``factor``. Sums 16-bit gradients in 32 bits, and rounds once."""
    dtype = gradients[0].dtype
    total = torch.empty_like(gradients[0], dtype=WIDE.get(dtype, dtype))
    average_into(total, gradients, shares)
    return (total if factor == 1.0 else total.mul_(factor)).to(dtype)


def average_into(total: torch.Tensor, gradients: Sequence[torch.Tensor], shares: Sequence[float]) -> None:
    """Writes the weighted sum of the gradients to ``total``, in the dtype of ``total``. Adds the gradients in their
    order. If there are only two gradients, ``total`` may be one of these tensors."""
    if total.dtype != gradients[0].dtype:
        total.copy_(gradients[0]).mul_(shares[0])
    elif len(gradients) == 2:
        torch.lerp(gradients[0], gradients[1], shares[1], out=total)
        return
    else:
        torch.mul(gradients[0], shares[0], out=total)
    for gradient, share in zip(gradients[1:], shares[1:], strict=True):
        total.add_(gradient, alpha=share)


def average_over(kept: torch.Tensor, gradients: Sequence[torch.Tensor], shares: Sequence[float]) -> bool:
    """Sets ``kept`` to the average of flat gradients. Returns True if that changed any bit."""
    now = gradients[0] if len(gradients) == 1 else _mean(gradients, shares)
    is_other = not same_bits(kept, now)
    if is_other:
        kept.copy_(now)
    return is_other


def counted_as(weights: Sequence[float], factors: Sequence[float]) -> Sequence[float]:
    """Returns the unnormalized coefficients for averaging gradients: ``weights[i] * factors[i]``, or just ``weights``
    if all factors are equal.
    """
    if len(set(factors)) == 1:
        return weights
    return [weight * factor for weight, factor in zip(weights, factors, strict=True)]


def shares_of(weights: Sequence[float], factors: Sequence[float]) -> tuple[list[float], float]:
    """Returns (shares, factor) such that factor * sum(share * g) is the weighted mean of the gradients g, each scaled
    by its entry in ``factors``. The shares sum to one.
    """
    counted = counted_as(weights, factors)
    total = sum(counted)
    factor = factors[0] if len(set(factors)) == 1 else total / sum(weights)
    return [one / total for one in counted], factor


def spans_of(table: FlatLayout, pieces: Sequence[Piece]) -> list[tuple[str, int, int]]:
    """Returns (vector name, start, stop) for the parameter slices with dense gradients, merging adjacent ones."""
    spans: list[tuple[str, int, int]] = []
    ends: dict[str, int] = {}
    for piece in pieces:
        entry = table.entries[piece.param]
        if entry.row:
            continue
        start, stop = entry.offset + piece.start, entry.offset + piece.stop
        last = ends.get(entry.vector)
        if last is not None and spans[last][2] == start:
            spans[last] = (entry.vector, spans[last][1], stop)
        else:
            ends[entry.vector] = len(spans)
            spans.append((entry.vector, start, stop))
    return spans
