"""Compresses the gradients and averages of the all-reduce between hosts, both with error feedback: DoubleSqueeze (Tang
et al. 2019). A reducer is the worker that averages one shard for all hosts.

    gradients + last encoding error --encode--> a reducer decodes and averages them
    average + last encoding error --encode--> all hosts decode it

A reducer also decodes its own average, so that all hosts step with the same bits.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from paceline.core.params.average import Vectors
from paceline.hosts.allreduce.dense_buffers import GradientParts
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.hosts.codecs.codec import Codec, Feedback
from paceline.network.tensor_bytes import as_bytes


class CodedParts(GradientParts):
    """Compresses float32 gradients and averages before sending. ``flush()`` waits until all sent data has arrived."""

    def __init__(
        self,
        rank: int,
        members: Sequence[int],
        buckets: Sequence[Bucket],
        averages: Vectors,
        codec: Codec,
        flush: Callable[[], None],
    ) -> None:
        super().__init__(rank, members, buckets, averages, is_for_all=False)
        self._codec, self._flush = codec, flush
        self._coded = {cell for cell in range(len(self.cells)) if self.total(cell).dtype == torch.float32}
        sizes = {(cell, member): len(self.share(averages, cell, member)) for cell in self._coded for member in members}
        # (gradient chunk, rank) -> encoder for the gradients sent to that rank. The entries with this worker's own rank
        # encode the averages that it computes.
        self._sent = {key: Feedback(codec, size) for key, size in sizes.items() if size}
        for (cell, other), size in sizes.items():
            if other == rank:
                continue
            self._come[other, cell] = torch.zeros(codec.size_bytes(size), dtype=torch.uint8)
            if own := sizes[cell, rank]:
                self._inbox[other, cell, 0] = torch.zeros(codec.size_bytes(own), dtype=torch.uint8)
        most = max((sizes[cell, rank] for cell in self._coded), default=0)
        self._decoded = {other: torch.zeros(most) for other in self._others}
        self._unused = torch.zeros(max(sizes.values(), default=0))

    def part(self, cell: int, reducer: int, number: int) -> memoryview:
        feedback = self._sent.get((cell, reducer))
        if feedback is None:
            return super().part(cell, reducer, number)
        if feedback.number == number:
            self._flush()  # blocks until the earlier gradient has arrived: its buffer is overwritten now
        gradient = self.share(self._own, cell, reducer)
        feedback.encode(gradient, number, self._unused[: len(gradient)])
        return as_bytes(feedback.data)

    def average(self, cell: int, number: int) -> memoryview:
        feedback = self._sent.get((cell, self._rank))
        if feedback is None:
            return super().average(cell, number)
        total = self.total(cell)
        feedback.encode(total, number, total)
        return as_bytes(feedback.data)

    def came(self, sender: int, cell: int) -> None:
        if cell in self._coded:
            self._codec.decode(self._come[sender, cell], self.share(self.averages, cell, sender))

    def gradients(self, cell: int, number: int) -> list[torch.Tensor]:
        gradients = super().gradients(cell, number)
        for place, member in enumerate(self._members):
            if cell in self._coded and member != self._rank:
                decoded = self._decoded[member][: len(self.total(cell))]
                self._codec.decode(gradients[place], decoded)
                gradients[place] = decoded
        return gradients

    def applied(self, number: int) -> None:
        for feedback in self._sent.values():
            feedback.applied(number)
