"""Buffers for the dense gradients and averages of the all-reduce between hosts (reducers.py). One worker of each host,
its reducer, averages a shard.

    gradients of this host --> the reducer that averages the shard --> averages on all hosts

Nothing is copied for sending, unless a codec compresses it (compressed_allreduce.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch

from paceline.core.params.average import Vectors
from paceline.core.params.flat_layout import vector_dtype
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.network.tensor_bytes import as_bytes
from paceline.protocol.hosts import reduce_scatter

SHARE_BYTES = 3 * 2**19  # the most bytes of gradients that one worker averages at once


@dataclass(frozen=True)
class Cell:
    """A chunk of gradients: values ``[start, stop)`` of a flat vector. Each host averages one shard of the chunk."""

    vector: str
    start: int
    stop: int


class GradientParts:
    """Buffers for the dense gradients and averages that worker ``rank`` sends and receives in the all-reduce.

    ``members``: one rank of each host. ``is_for_all``: each host averages all values, not only a shard.
    """

    def __init__(
        self, rank: int, members: Sequence[int], buckets: Sequence[Bucket], averages: Vectors, *, is_for_all: bool
    ) -> None:
        self._rank, self._members, self.averages, self._is_for_all = rank, list(members), averages, is_for_all
        self._others = [member for member in members if member != rank]
        self._own: Vectors = averages  # this host's gradients; a placeholder until ``use`` is called
        self.cells, self.of = _cut(buckets, len(members))  # ``of[bucket]``: indices of its chunks in ``cells``
        self.owned = [cell for cell in range(len(self.cells)) if len(self.total(cell))]
        self._inbox = {  # received gradients, by sender, chunk and buffer (0 or 1)
            (other, cell, half): torch.zeros_like(self.total(cell))
            for other in self._others
            for cell in self.owned
            for half in range(1 + is_for_all)
        }
        self._come = {  # memory for the averages of other hosts, by sender and gradient chunk
            (other, cell): self.share(averages, cell, other)
            for other in (() if is_for_all else self._others)
            for cell in range(len(self.cells))
        }

    def use(self, own: Vectors) -> None:
        self._own = own

    def share(self, vectors: Vectors, cell: int, reducer: int) -> torch.Tensor:
        """Returns the shard of gradient chunk ``cell`` that worker ``reducer`` averages. It may be empty."""
        where = self.cells[cell]
        start, stop = where.start, where.stop
        if not self._is_for_all:
            start, stop = reduce_scatter.share(start, stop, self._members.index(reducer), len(self._members))
        return vectors[where.vector][start:stop]

    def total(self, cell: int) -> torch.Tensor:
        """Returns the memory for the average that this worker computes."""
        return self.share(self.averages, cell, self._rank)

    def _half(self, number: int) -> int:
        """Returns which receive buffer a step uses. Two buffers alternate if the next gradients may come early."""
        return number % 2 if self._is_for_all else 0

    def part(self, cell: int, reducer: int, number: int) -> memoryview:
        """Returns this host's gradient for the values that worker ``reducer`` averages."""
        return as_bytes(self.share(self._own, cell, reducer))

    def average(self, cell: int, number: int) -> memoryview:
        """Returns the average that this worker has computed for gradient chunk ``cell``, as bytes to send."""
        return as_bytes(self.total(cell))

    def place_part(self, sender: int, cell: int, number: int) -> memoryview | None:
        """Returns the memory for another host's gradients, or None if the message is invalid."""
        room = self._inbox.get((sender, cell, self._half(number)))
        return None if room is None else as_bytes(room)

    def place_average(self, sender: int, cell: int) -> memoryview | None:
        room = self._come.get((sender, cell))
        return None if room is None else as_bytes(room)

    def came(self, sender: int, cell: int) -> None:
        """Called when another host's average of a gradient chunk has arrived. A compressing subclass decodes it."""

    def gradients(self, cell: int, number: int) -> list[torch.Tensor]:
        """Returns all hosts' gradients for the values that this worker averages."""
        own, half = self.share(self._own, cell, self._rank), self._half(number)
        return [own if member == self._rank else self._inbox[member, cell, half] for member in self._members]

    def applied(self, number: int) -> None:
        """Called after optimizer step ``number``, which has used the averages. Only codecs need this."""


def _cut(buckets: Sequence[Bucket], count: int) -> tuple[list[Cell], list[list[int]]]:
    """Splits buckets into chunks for ``count`` hosts. Returns the chunks, and the indices of each bucket's chunks."""
    cells: list[Cell] = []
    of: list[list[int]] = []
    for bucket in buckets:
        most = count * SHARE_BYTES // vector_dtype(bucket.vector).itemsize
        cuts = reduce_scatter.cut(bucket.start, bucket.stop, most)
        of.append(list(range(len(cells), len(cells) + len(cuts))))
        cells += [Cell(bucket.vector, start, stop) for start, stop in cuts]
    return cells, of
