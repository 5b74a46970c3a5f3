"""Compresses the gradients and averages of the all-reduce between hosts, both with error feedback: DoubleSqueeze (Tang
et al. 2019). A reducer is the worker that averages one shard for all hosts.

    gradients + last encoding error --encode--> a reducer decodes and averages them
    average + last encoding error --encode--> all hosts decode it

A reducer also decodes its own average, so that all hosts apply bitwise identical gradients.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from paceline.core.params.average import FlatVectors
from paceline.hosts.allreduce.compressed_updates import can_compress
from paceline.hosts.allreduce.dense_buffers import DenseReduceBuffers
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.hosts.codecs.codec import Codec, ErrorFeedback
from paceline.hosts.codecs.used_blocks import UsedBlocks
from paceline.network.tensor_bytes import as_bytes


class CompressedReduceBuffers(DenseReduceBuffers):
    """Compresses gradients and averages before sending. ``flush()`` waits until all sent data has arrived."""

    def __init__(
        self,
        rank: int,
        reducer_ranks: Sequence[int],
        buckets: Sequence[Bucket],
        averages: FlatVectors,
        num_shards: int,
        codec: Codec,
        flush: Callable[[], None],
    ) -> None:
        super().__init__(rank, reducer_ranks, buckets, averages, num_shards, use_all_gather=False)
        self._codec = codec
        self._wait_until_delivered = flush
        self._undelivered_step_by_shard: dict[tuple[int, int], int] = {}  # the gradients sent since the last flush
        self._compressed_sub_buckets = {
            sub_bucket
            for sub_bucket in range(len(self.sub_buckets))
            if can_compress(self.owned_average_shard(sub_bucket).dtype)
        }
        sizes = {
            (sub_bucket, member): len(self.shard_view(averages, sub_bucket, member))
            for sub_bucket in self._compressed_sub_buckets
            for member in reducer_ranks
        }
        # (gradient chunk, rank) -> encoder for the gradients sent to that rank. The entries with this worker's own rank
        # encode the averages that it computes.
        self._error_feedback_by_shard = {key: ErrorFeedback(codec, size) for key, size in sizes.items() if size}
        for (sub_bucket, peer), size in sizes.items():
            if peer == rank:
                continue
            self._received_averages[peer, sub_bucket] = torch.zeros(
                codec.encoded_size_bytes(size), dtype=torch.uint8, device="cpu"
            )
            if local_size := sizes[sub_bucket, rank]:
                self._received_gradients[peer, sub_bucket, 0] = torch.zeros(
                    codec.encoded_size_bytes(local_size), dtype=torch.uint8, device="cpu"
                )
        max_size = max((sizes[sub_bucket, rank] for sub_bucket in self._compressed_sub_buckets), default=0)
        self._decode_buffer_by_peer = {
            peer: torch.zeros(max_size, dtype=torch.float32, device="cpu") for peer in self._other_reducer_ranks
        }
        # (sender, gradient chunk) -> its latest gradient, if that is packed and so not in ``_received_gradients``
        self._packed_gradients: dict[tuple[int, int], tuple[UsedBlocks, torch.Tensor] | None] = {}
        self._scratch = torch.zeros(max(sizes.values(), default=0), dtype=torch.float32, device="cpu")

    def gradient_payload(self, sub_bucket: int, reducer: int, step: int) -> memoryview:
        feedback = self._error_feedback_by_shard.get((sub_bucket, reducer))
        if feedback is None:
            return super().gradient_payload(sub_bucket, reducer, step)
        if self._undelivered_step_by_shard.get((sub_bucket, reducer)) == step:
            self._wait_until_delivered()  # wait for the earlier gradient to arrive before overwriting its buffer
            self._undelivered_step_by_shard.clear()
        self._undelivered_step_by_shard[sub_bucket, reducer] = step
        gradient = self.shard_view(self._local_gradients, sub_bucket, reducer)
        packed = feedback.encode_used(gradient.float(), step, self._scratch[: len(gradient)])
        return as_bytes(feedback.encoded_gradient if packed is None else packed)

    def average_payload(self, sub_bucket: int, step: int) -> memoryview:
        feedback = self._error_feedback_by_shard.get((sub_bucket, self._rank))
        if feedback is None:
            return super().average_payload(sub_bucket, step)
        average = self.owned_average_shard(sub_bucket)
        decoded = average.float()
        packed = feedback.encode_used(decoded, step, decoded)
        if decoded is not average:
            average.copy_(decoded)
        return as_bytes(feedback.encoded_gradient if packed is None else packed)

    def on_gradient_received(self, sender: int, sub_bucket: int, step: int) -> None:
        if sub_bucket not in self._compressed_sub_buckets:
            super().on_gradient_received(sender, sub_bucket, step)
            return
        numel = len(self.owned_average_shard(sub_bucket))
        self._packed_gradients[sender, sub_bucket] = self._take_packed(sender, numel, self._codec.encoded_size_bytes)

    def on_average_received(self, sender: int, sub_bucket: int) -> None:
        average = self.shard_view(self.averages, sub_bucket, sender)
        if sub_bucket not in self._compressed_sub_buckets:
            super().on_average_received(sender, sub_bucket)
        elif packed := self._take_packed(sender, len(average), self._codec.encoded_size_bytes):
            self._codec.decode_used(*packed, average)
        else:
            self._codec.decode_as(self._received_averages[sender, sub_bucket], average)

    def gradients_to_average(self, sub_bucket: int, step: int) -> list[torch.Tensor]:
        gradients = super().gradients_to_average(sub_bucket, step)
        for index, member in enumerate(self._reducer_ranks):
            if sub_bucket in self._compressed_sub_buckets and member != self._rank:
                decoded = self._decode_buffer_by_peer[member][: len(self.owned_average_shard(sub_bucket))]
                if packed := self._packed_gradients.get((member, sub_bucket)):
                    self._codec.decode_used(*packed, decoded)
                else:
                    self._codec.decode(gradients[index], decoded)
                gradients[index] = decoded
        return gradients

    def commit_error_feedback(self, step: int, scale: float) -> None:
        for feedback in self._error_feedback_by_shard.values():
            feedback.commit_residual(step, scale)
