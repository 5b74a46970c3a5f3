"""Buffers for the dense gradients and averages of the all-reduce between hosts (reducers.py). On each host, one worker
(the reducer) averages a shard.

    gradients of this host --> the reducer that averages the shard --> averages on all hosts

Data is sent without copying, unless a codec compresses it (compressed_allreduce.py). A shard with many blocks of zeros
is *packed* (``codecs/used_blocks.py``). The receiver sees that from its payload, which is shorter than the buffer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch

from paceline.core.params.average import ACCUMULATION_DTYPES, FlatVectors, write_weighted_sum
from paceline.core.params.flat_layout import vector_dtype
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.hosts.codecs.used_blocks import UsedBlocks
from paceline.network.tensor_bytes import as_bytes
from paceline.protocol.hosts import reduce_scatter
from paceline.protocol.hosts.link_session import InvalidMessageError

MAX_SHARD_BYTES = 3 * 2**19  # maximum size of the gradient shard that one worker averages at a time


@dataclass(frozen=True)
class SubBucket:
    """A chunk of gradients: values ``[start, stop)`` of a flat vector. Each host averages one shard of the chunk."""

    vector_name: str
    start: int
    stop: int


class DenseReduceBuffers:
    """Buffers for the dense gradients and averages that worker ``rank`` sends and receives in the all-reduce.

    ``reducer_ranks``: one rank of each connected host; the first ``num_shards`` average a shard each.
    ``use_all_gather``: each host averages all values, not only a shard.
    """

    def __init__(
        self,
        rank: int,
        reducer_ranks: Sequence[int],
        buckets: Sequence[Bucket],
        averages: FlatVectors,
        num_shards: int,
        *,
        use_all_gather: bool,
    ) -> None:
        self._rank = rank
        self._reducer_ranks = list(reducer_ranks)
        self.averages = averages
        self._num_shards = num_shards
        self._use_all_gather = use_all_gather
        self._other_reducer_ranks = [member for member in reducer_ranks if member != rank]
        # This host's gradients; a placeholder until ``bind_gradients`` is called.
        self._local_gradients: FlatVectors = averages
        self.sub_buckets, self.sub_buckets_by_bucket = split_buckets(buckets, num_shards * MAX_SHARD_BYTES)
        self.owned_sub_buckets = [
            sub_bucket for sub_bucket in range(len(self.sub_buckets)) if len(self.owned_average_shard(sub_bucket))
        ]
        self._received_gradients = {  # received gradients, by sender, chunk and buffer (0 or 1)
            (peer, sub_bucket, parity): torch.zeros_like(self.owned_average_shard(sub_bucket))
            for peer in self._other_reducer_ranks
            for sub_bucket in self.owned_sub_buckets
            for parity in range(1 + use_all_gather)
        }
        self._received_averages = {  # memory for the averages of other hosts, by sender and gradient chunk
            (peer, sub_bucket): self.shard_view(averages, sub_bucket, peer)
            for peer in (() if use_all_gather else self._other_reducer_ranks)
            for sub_bucket in range(len(self.sub_buckets))
        }
        self._packed_payload_by_sender: dict[int, torch.Tensor] = {}  # the latest one

    def bind_gradients(self, local_gradients: FlatVectors) -> None:
        self._local_gradients = local_gradients

    def shard_view(self, vectors: FlatVectors, sub_bucket: int, reducer: int) -> torch.Tensor:
        """Returns the shard of gradient chunk ``sub_bucket`` that worker ``reducer`` averages. It may be empty."""
        span = self.sub_buckets[sub_bucket]
        start = span.start
        stop = span.stop
        if not self._use_all_gather:
            start, stop = reduce_scatter.shard_range(start, stop, self._reducer_ranks.index(reducer), self._num_shards)
        return vectors[span.vector_name][start:stop]

    def owned_average_shard(self, sub_bucket: int) -> torch.Tensor:
        """Returns the memory for the average that this worker computes."""
        return self.shard_view(self.averages, sub_bucket, self._rank)

    def _buffer_parity(self, step: int) -> int:
        """Returns which receive buffer a step uses. Two alternate if the next step's gradients may arrive early."""
        return step % 2 if self._use_all_gather else 0

    def gradient_payload(self, sub_bucket: int, reducer: int, step: int) -> memoryview:
        """Returns this host's gradient for the values that worker ``reducer`` averages."""
        return self._pack(self.shard_view(self._local_gradients, sub_bucket, reducer))

    def average_payload(self, sub_bucket: int, step: int) -> memoryview:
        """Returns the average that this worker has computed for gradient chunk ``sub_bucket``, as bytes to send."""
        return self._pack(self.owned_average_shard(sub_bucket))

    def _pack(self, values: torch.Tensor) -> memoryview:
        blocks = None if self._use_all_gather else UsedBlocks.find(values)
        return as_bytes(values if blocks is None else blocks.pack(blocks.gather(values)))

    def gradient_recv_buffer(self, sender: int, sub_bucket: int, step: int, size_bytes: int) -> memoryview | None:
        """Returns the memory for another host's gradients, or None if the message is invalid."""
        buffer = self._received_gradients.get((sender, sub_bucket, self._buffer_parity(step)))
        return self._recv_buffer(sender, buffer, size_bytes)

    def average_recv_buffer(self, sender: int, sub_bucket: int, size_bytes: int) -> memoryview | None:
        return self._recv_buffer(sender, self._received_averages.get((sender, sub_bucket)), size_bytes)

    def _recv_buffer(self, sender: int, buffer: torch.Tensor | None, size_bytes: int) -> memoryview | None:
        self._packed_payload_by_sender.pop(sender, None)
        if buffer is None or size_bytes > buffer.nbytes:
            return None
        if size_bytes < buffer.nbytes:
            buffer = torch.empty(size_bytes, dtype=torch.uint8, device="cpu")
            self._packed_payload_by_sender[sender] = buffer
        return as_bytes(buffer)

    def on_gradient_received(self, sender: int, sub_bucket: int, step: int) -> None:
        """Called when another host's gradients for a chunk have arrived. Raises InvalidMessageError."""
        if sender in self._packed_payload_by_sender:
            self._unpack(sender, self._received_gradients[sender, sub_bucket, self._buffer_parity(step)])

    def on_average_received(self, sender: int, sub_bucket: int) -> None:
        """Called when another host's average of a chunk has arrived. Raises InvalidMessageError."""
        if sender in self._packed_payload_by_sender:
            self._unpack(sender, self._received_averages[sender, sub_bucket])

    def _unpack(self, sender: int, values: torch.Tensor) -> None:
        if packed := self._take_packed(sender, len(values), lambda numel: numel * values.itemsize):
            blocks, data = packed
            used = data.view(values.dtype) if blocks.numel else values[:0]
            blocks.scatter(used, values.zero_())

    def _take_packed(
        self, sender: int, numel: int, size_bytes: Callable[[int], int]
    ) -> tuple[UsedBlocks, torch.Tensor] | None:
        """Returns the blocks and the data of the sender's latest payload; None if that is not packed."""
        if (payload := self._packed_payload_by_sender.pop(sender, None)) is None:
            return None
        blocks, data = UsedBlocks.unpack(payload, numel)
        if len(data) != size_bytes(blocks.numel):
            raise InvalidMessageError(f"worker {sender} sent {len(data)} bytes for {blocks.numel} values")
        return blocks, data

    def gradients_to_average(self, sub_bucket: int, step: int) -> list[torch.Tensor]:
        """Returns all hosts' gradients for the values that this worker averages."""
        local_gradients = self.shard_view(self._local_gradients, sub_bucket, self._rank)
        parity = self._buffer_parity(step)
        return [
            local_gradients if member == self._rank else self._received_gradients[member, sub_bucket, parity]
            for member in self._reducer_ranks
        ]

    def compute_average(self, sub_bucket: int, step: int, coefs: Sequence[float]) -> None:
        """Averages this worker's shard. Sums 16-bit values in 32 bits."""
        average = self.owned_average_shard(sub_bucket)
        gradients = self.gradients_to_average(sub_bucket, step)
        if average.dtype in ACCUMULATION_DTYPES:
            total = torch.empty_like(average, dtype=ACCUMULATION_DTYPES[average.dtype])
            write_weighted_sum(total, [gradient.to(total.dtype) for gradient in gradients], coefs)
            average.copy_(total)
        else:
            write_weighted_sum(average, gradients, coefs)

    def commit_error_feedback(self, step: int, scale: float) -> None:
        """Called after optimizer step ``step``, which has used the averages. Only codecs need this."""


def split_buckets(buckets: Sequence[Bucket], max_bytes: int) -> tuple[list[SubBucket], list[list[int]]]:
    """Splits buckets into chunks of at most ``max_bytes``. Returns the chunks, and the indices of each bucket's
    chunks."""
    sub_buckets: list[SubBucket] = []
    by_bucket: list[list[int]] = []
    for bucket in buckets:
        max_size = max_bytes // vector_dtype(bucket.vector_name).itemsize
        ranges = reduce_scatter.split_range(bucket.start, bucket.stop, max_size)
        by_bucket.append(list(range(len(sub_buckets), len(sub_buckets) + len(ranges))))
        sub_buckets += [SubBucket(bucket.vector_name, start, stop) for start, stop in ranges]
    return sub_buckets, by_bucket
