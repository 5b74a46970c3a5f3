"""Compresses the gradients that a remote worker sends, and the new parameters that it gets back.

    gradients + last encoding error --encode--> coordinator or remote server
    newest parameters - the worker's --encode--> the worker adds the difference

Each difference corrects the encoding error of the last one, so the worker's parameters are nearly the newest. At the
end of an epoch and at barriers, exact parameters are sent. Only float32 is compressed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import torch

from paceline.core.params.average import Vectors
from paceline.core.params.flat_layout import vector_dtype
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.hosts.codecs.codec import Codec, Feedback
from paceline.network.tensor_inbox import TensorInbox

Sent = tuple[str, torch.Tensor]  # a compressed tensor to send: its name, and its bytes


class _End:
    """One end of a link with compressed gradients and parameters. ``coming``: name prefix of received tensors."""

    def __init__(self, codec: Codec, some: Sequence[Bucket], name: str, inbox: TensorInbox, coming: str) -> None:
        self._codec, self._name = codec, name
        self._buckets = [bucket for bucket in some if vector_dtype(bucket.vector) == torch.float32]
        self.vectors = {bucket.vector for bucket in self._buckets}
        self._decoded = torch.zeros(max((bucket.stop - bucket.start for bucket in self._buckets), default=0))
        self._received = self._make_rooms()
        for place, room in enumerate(self._received):
            inbox.expect(f"{coming}/{name}/{place}", room)

    def _make_rooms(self) -> list[torch.Tensor]:
        sizes = [self._codec.size_bytes(bucket.stop - bucket.start) for bucket in self._buckets]
        return [torch.zeros(size, dtype=torch.uint8) for size in sizes]

    def _each(self, vectors: Vectors) -> Iterator[tuple[int, torch.Tensor]]:
        for place, bucket in enumerate(self._buckets):
            yield place, vectors[bucket.vector][bucket.start : bucket.stop]


class WorkerCompressor(_End):
    """Compresses a worker's gradients, and decodes its new parameters. ``flush()`` waits until data has arrived."""

    def __init__(
        self, codec: Codec, some: Sequence[Bucket], name: str, inbox: TensorInbox, flush: Callable[[], None]
    ) -> None:
        super().__init__(codec, some, name, inbox, "difference")
        self._flush, self._step = flush, 1
        self._sent = [Feedback(codec, bucket.stop - bucket.start) for bucket in self._buckets]

    def gradients(self, some: Sequence[Bucket], vectors: Vectors) -> Iterator[Sent]:
        for place, gradient in self._each(vectors):
            bucket, feedback = self._buckets[place], self._sent[place]
            if not any(one.vector == bucket.vector and one.start <= bucket.start < one.stop for one in some):
                continue
            if feedback.number == self._step:
                self._flush()  # blocks until the earlier gradient has arrived: its buffer is overwritten now
            feedback.encode(gradient, self._step, self._decoded[: len(gradient)])
            yield f"coded/{self._name}/{place}", feedback.data

    def end_coded_step(self, *, counted: bool) -> None:
        """Ends an optimizer step. ``counted``: True if the step used this worker's gradient."""
        for feedback in self._sent if counted else ():
            feedback.applied(self._step)
        self._step += 1

    def add_differences(self, parameters: Vectors) -> None:
        for place, values in self._each(parameters):
            decoded = self._decoded[: len(values)]
            self._codec.decode(self._received[place], decoded)
            values.add_(decoded)


class CoordinatorCompressor(_End):
    """Decodes a worker's gradients. Compresses the difference between the newest parameters and the worker's."""

    def __init__(self, codec: Codec, some: Sequence[Bucket], name: str, inbox: TensorInbox) -> None:
        super().__init__(codec, some, name, inbox, "coded")
        self._sent, self._left_out = self._make_rooms(), torch.zeros_like(self._decoded)
        # The negated parameters of the worker: adding them to the newest parameters gives the difference to send.
        self._had = [torch.zeros(bucket.stop - bucket.start) for bucket in self._buckets]
        self.knows = False  # True once this process knows the worker's parameters

    def take_gradients(self, vectors: Vectors) -> None:
        for place, gradient in self._each(vectors):
            self._codec.decode(self._received[place], gradient)

    def has(self, newest: Vectors) -> None:
        """Records that the worker has exactly these parameters."""
        self.knows = True
        for place, values in self._each(newest):
            torch.neg(values, out=self._had[place])

    def differences(self, newest: Vectors) -> Iterator[Sent]:
        """Yields the compressed difference of each bucket: newest parameters minus the worker's. The caller must send
        every one."""
        for place, values in self._each(newest):
            had, decoded, left_out = self._had[place], self._decoded[: len(values)], self._left_out[: len(values)]
            self._codec.encode_rest(values, had, left_out, decoded, self._sent[place])
            had.sub_(decoded)
            yield f"difference/{self._name}/{place}", self._sent[place]
