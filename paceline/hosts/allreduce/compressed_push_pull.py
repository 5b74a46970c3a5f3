"""Compresses the gradients that a remote worker sends, and the new parameters that it gets back.

    gradients + last encoding error --encode--> coordinator or remote server
    latest parameters - the worker's --encode--> the worker adds the difference

Each difference corrects the encoding error of the last one, so the worker's parameters stay close to the latest ones.
At the end of an epoch and at barriers, exact parameters are sent. Only float32 is compressed. A gradient's blocks of
zeros are left out; the parameters change in all blocks, through momentum and weight decay.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import torch

from paceline.core.params.average import FlatVectors
from paceline.core.params.flat_layout import vector_dtype
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.hosts.codecs.codec import Codec, ErrorFeedback
from paceline.hosts.codecs.used_blocks import UsedBlocks, header_size_bytes
from paceline.network.tensor_inbox import TensorInbox

NamedPayload = tuple[str, torch.Tensor]  # a compressed tensor to send: its name, and its bytes


class _BucketCompressor:
    """One end of a link that carries compressed gradients and parameters."""

    def __init__(self, codec: Codec, buckets: Sequence[Bucket], name: str) -> None:
        self._codec = codec
        self._tensor_name_prefix = name
        self._buckets = [bucket for bucket in buckets if vector_dtype(bucket.vector_name) == torch.float32]
        self.compressed_vector_names = {bucket.vector_name for bucket in self._buckets}
        self._decode_buffer = torch.zeros(
            max((bucket.stop - bucket.start for bucket in self._buckets), default=0), dtype=torch.float32, device="cpu"
        )

    def _allocate_encoded_buffers(self, header_bytes: Callable[[int], int] = lambda numel: 0) -> list[torch.Tensor]:
        numels = [bucket.stop - bucket.start for bucket in self._buckets]
        sizes = [header_bytes(numel) + self._codec.encoded_size_bytes(numel) for numel in numels]
        return [torch.zeros(size, dtype=torch.uint8, device="cpu") for size in sizes]

    def _iter_bucket_views(self, vectors: FlatVectors) -> Iterator[tuple[int, torch.Tensor]]:
        for index, bucket in enumerate(self._buckets):
            yield index, vectors[bucket.vector_name][bucket.start : bucket.stop]


class WorkerCompressor(_BucketCompressor):
    """Compresses a worker's gradients, and decodes its new parameters."""

    def __init__(self, codec: Codec, buckets: Sequence[Bucket], name: str, inbox: TensorInbox) -> None:
        super().__init__(codec, buckets, name)
        self._recv_buffers = self._allocate_encoded_buffers()
        for index, buffer in enumerate(self._recv_buffers):
            inbox.register_destination(f"difference/{name}/{index}", buffer)
        self._step = 1
        self._residual_scale = 1.0
        self._error_feedback_by_bucket = [ErrorFeedback(codec, bucket.stop - bucket.start) for bucket in self._buckets]

    def encode_gradients(self, buckets: Sequence[Bucket], vectors: FlatVectors) -> Iterator[NamedPayload]:
        for index, gradient in self._iter_bucket_views(vectors):
            bucket = self._buckets[index]
            feedback = self._error_feedback_by_bucket[index]
            if not any(
                requested.vector_name == bucket.vector_name and requested.start <= bucket.start < requested.stop
                for requested in buckets
            ):
                continue
            payload = feedback.encode_used(gradient, self._step, self._decode_buffer[: len(gradient)])
            if payload is None:
                payload = UsedBlocks.all(len(gradient)).pack(feedback.encoded_gradient)
            yield f"coded/{self._tensor_name_prefix}/{index}", payload

    def scale_residual(self, scale: float) -> None:
        """Keeps only ``scale`` times this step's encoding error."""
        self._residual_scale = scale

    def end_step(self, *, applied: bool) -> None:
        """Ends an optimizer step. ``applied``: True if the step used this worker's gradient."""
        for feedback in self._error_feedback_by_bucket if applied else ():
            feedback.commit_residual(self._step, self._residual_scale)
        self._residual_scale = 1.0
        self._step += 1

    def apply_parameter_deltas(self, parameters: FlatVectors) -> None:
        for index, values in self._iter_bucket_views(parameters):
            decoded = self._decode_buffer[: len(values)]
            self._codec.decode(self._recv_buffers[index], decoded)
            values.add_(decoded)


class CoordinatorCompressor(_BucketCompressor):
    """Decodes a worker's gradients. Compresses the difference between the latest parameters and the worker's."""

    def __init__(self, codec: Codec, buckets: Sequence[Bucket], name: str, inbox: TensorInbox) -> None:
        super().__init__(codec, buckets, name)
        self._recv_buffers = self._allocate_encoded_buffers(header_size_bytes)
        for index, buffer in enumerate(self._recv_buffers):
            inbox.register_buffer(f"coded/{name}/{index}", buffer)
        self._send_buffers = self._allocate_encoded_buffers()
        self._residual_scratch = torch.zeros_like(self._decode_buffer)
        # The negated parameters of the worker: adding them to the latest parameters gives the difference to send.
        self._negated_worker_params = [
            torch.zeros(bucket.stop - bucket.start, dtype=torch.float32, device="cpu") for bucket in self._buckets
        ]
        self.has_worker_params_copy = False  # True once this process knows the worker's parameters

    def decode_gradients(self, vectors: FlatVectors) -> None:
        for index, gradient in self._iter_bucket_views(vectors):
            self._codec.decode_used(*UsedBlocks.unpack(self._recv_buffers[index], len(gradient)), gradient)

    def record_worker_params(self, latest: FlatVectors) -> None:
        """Records that the worker has exactly these parameters."""
        self.has_worker_params_copy = True
        for index, values in self._iter_bucket_views(latest):
            torch.neg(values, out=self._negated_worker_params[index])

    def copy_worker_params(self, latest: FlatVectors) -> FlatVectors:
        """Returns the worker's values of the compressed vectors. ``latest`` gives their sizes."""
        vectors = {vector: torch.zeros_like(latest[vector]) for vector in self.compressed_vector_names}
        for index, values in self._iter_bucket_views(vectors):
            torch.neg(self._negated_worker_params[index], out=values)
        return vectors

    def encode_parameter_deltas(self, latest: FlatVectors) -> Iterator[NamedPayload]:
        """Yields, for each bucket, the compressed difference between the latest parameters and the worker's. The caller
        must send all of them."""
        for index, values in self._iter_bucket_views(latest):
            negated_params = self._negated_worker_params[index]
            decoded = self._decode_buffer[: len(values)]
            residual = self._residual_scratch[: len(values)]
            self._codec.encode_with_residual(values, negated_params, residual, decoded, self._send_buffers[index])
            negated_params.sub_(decoded)
            yield f"difference/{self._tensor_name_prefix}/{index}", self._send_buffers[index]
