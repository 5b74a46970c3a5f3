"""Updates a shard: the range of the parameters for which one process is responsible.

    average: g = sum over workers w of  (n_w / N) g_w,   N = sum of n_w      (Li et al., OSDI 2014)
    step:    the user's own optimizer, with the gradient g

n_w is the number of samples behind worker w's gradient. Gradients are added in rank order, so the result is bitwise the
same with any number of shards. A shard is updated in chunks (``chunk.py``, ``sparse_chunk.py``).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from paceline.core.params.average import Average, SlotGradient, Vectors, shares_of, spans_of
from paceline.core.params.chunk import Chunk, Target
from paceline.core.params.optimizers import Group
from paceline.core.params.sparse_chunk import TableChunk
from paceline.core.params.undo import CHUNK_BYTES, Undo, chunks
from paceline.protocol.partition import Piece


class Shard:
    """Applies optimizer steps to slices of the parameters (``pieces``). Each slice has its own step count."""

    def __init__(self, target: Target, pieces: Sequence[Piece], chunk_bytes: int = CHUNK_BYTES) -> None:
        self._table, self._vectors, self._pieces = target.table, target.vectors, tuple(pieces)
        self._spans = spans_of(target.table, pieces)
        self._settings = [dict(group) for group in target.groups]
        self._chunks = [
            (TableChunk if target.table.entries[one[0].param].row else Chunk)(target, one)
            for one in chunks(pieces, target.table, target.state.plan, chunk_bytes)
        ]
        self._average: Average | None = None
        self._rate = 1.0
        self.values = sum(piece.stop - piece.start for piece in pieces)

    def resume(self) -> None:
        """Reads the optimizer's state again. Call it if another process may have updated this shard."""
        for chunk in self._chunks:
            chunk.resume()

    def forget(self) -> None:
        """Drops all references to the optimizer's state. Call it after the state in shared memory was replaced."""
        for chunk in self._chunks:
            chunk.forget()

    def copy_to(self, vectors: Vectors) -> None:
        """Copies this shard's parameters to ``vectors`` of the same layout, except tables with sparse gradients."""
        for vector, start, stop in self._spans:
            vectors[vector][start:stop].copy_(self._vectors[vector][start:stop])

    def set_parameters(self, mask: Sequence[int], values: Vectors) -> None:
        """Sets the parameters with a 1 in ``mask`` to ``values``, except tables with sparse gradients."""
        edited = [piece for piece in self._pieces if mask[piece.param]]
        for vector, start, stop in spans_of(self._table, edited):
            self._vectors[vector][start:stop].copy_(values[vector][start:stop])

    def average(
        self,
        sources: Sequence[SlotGradient | Average],
        weights: Sequence[float],
        factors: Sequence[float] | None = None,
    ) -> None:
        """Sets the gradient for the next step to the weighted mean of ``sources``, each scaled by its entry in
        ``factors``. The mean is computed lazily, so the sources must not change before the step.
        """
        shares, factor = shares_of(weights, factors or [1.0] * len(weights))
        self._average = Average(sources, shares, factor=factor)

    def average_compensated(self, source: SlotGradient, computed_on: Vectors, strength: float) -> None:
        """Sets the gradient for the next step to g + ``strength`` g^2 (w - w_c), a correction for staleness: one worker
        has computed g on older parameters w_c (``computed_on``). Leaves sparse gradients as they are."""
        self._average = Average([source], [1.0], computed_on, strength)

    def norm_term(self, chosen: bytes | None, order: float) -> float:
        """Returns the sum of |g|^order for the ``chosen`` parameters' averaged gradient g; the maximum for infinity."""
        assert self._average is not None, "norm before average"
        norms = [norm for chunk in self._chunks for norm in chunk.norms(self._average, chosen, order)]
        if order == math.inf:
            return max(norms, default=0.0)
        return math.fsum(norm**order for norm in norms)

    def update_shard(
        self,
        settings: Sequence[Group] | None,
        has_gradient: bytes | None,
        *,
        rate: float = 1.0,
        undo: Undo | None = None,
        number: int = 0,
    ) -> None:
        """Updates the shard once, with the gradient that ``average`` has set.

        ``settings``: new hyper-parameters for each group; None: unchanged. ``has_gradient[i]``: 1 if any worker had a
        gradient for parameter i, else the parameter is not updated; None: all had one. ``rate`` multiplies the learning
        rate. ``number``: the step's number. ``undo``: backs up old values, and lets this call finish an update that a
        killed process has begun.
        """
        assert self._average is not None, "step before average"
        if settings is not None:
            for known, new in zip(self._settings, settings, strict=True):
                known.update(new)
        if settings is not None or rate != self._rate:
            self._rate = rate
            scaled = [g if rate == 1.0 or "lr" not in g else g | {"lr": g["lr"] * rate} for g in self._settings]
            for chunk in self._chunks:
                chunk.set(scaled)
        done, place = undo.begin_update(number) if undo is not None else 0, 0
        for chunk in self._chunks:
            place = chunk.update_chunk(self._average, has_gradient, undo, done, place, number)
