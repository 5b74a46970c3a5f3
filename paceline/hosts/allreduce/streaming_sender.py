"""Sends a large model's gradients to a mirror without keeping a copy of them in the proxy."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterator, Sequence

import torch

from paceline.core.params.average import copy_average
from paceline.core.params.flat_layout import FlatLayout, vector_dtype
from paceline.hosts.allreduce.send_buffer import AveragingSender
from paceline.network.tensor_bytes import as_bytes
from paceline.network.tensor_inbox import FRAGMENT_BYTES
from paceline.protocol.hosts.remote_messages import TensorFragment

MIN_STREAMED_BYTES = 64 << 20  # below this size a copy is faster, and no larger than the data that a link may hold


def choose_sender_class(layout: FlatLayout) -> type[AveragingSender]:
    size_bytes = sum(size * vector_dtype(vector).itemsize for vector, size in layout.dense_vector_sizes.items())
    return StreamingSender if size_bytes >= MIN_STREAMED_BYTES else AveragingSender


class StreamingSender(AveragingSender):
    """Keeps each slice only until the link has delivered it, and finds changed slices by their hashes. No other sender
    may write to the receiver's buffer, which starts as zeros."""

    def _allocate_buffers(self, layout: FlatLayout) -> None:
        self._vector_sizes = layout.dense_vector_sizes
        self._hash = _make_hash_function()
        self._sent_hash_by_slice: dict[tuple[int, int], bytes] = {}  # by bucket and start

    def _bucket_slices(self, bucket_index: int) -> Iterator[tuple[int, int]]:
        size = FRAGMENT_BYTES // vector_dtype(self._buckets[bucket_index].vector_name).itemsize
        for first, stop in super()._bucket_slices(bucket_index):
            for start in range(first, stop, size):
                yield start, min(start + size, stop)

    def _send_if_changed(
        self, step: int, bucket_index: int, start: int, gradients: Sequence[torch.Tensor], coefs: Sequence[float]
    ) -> None:
        # Hash and send a copy, since the worker may be rewriting its gradient.
        average = copy_average(gradients, coefs)
        data = as_bytes(average)
        old_hash = self._sent_hash_by_slice.get((bucket_index, start)) or self._hash(memoryview(bytes(len(data))))
        new_hash = self._hash(data)
        self._sent_hash_by_slice[bucket_index, start] = new_hash
        if new_hash != old_hash:
            vector = self._buckets[bucket_index].vector_name
            total_bytes = self._vector_sizes[vector] * average.itemsize
            fragment = TensorFragment(f"{self._tensor_name_prefix}/{vector}", start * average.itemsize, total_bytes)
            self._link.send(fragment, data, write_directly=True)
            self.sent_bytes += len(data)


def _make_hash_function() -> Callable[[memoryview], bytes]:
    """Returns GMAC with a random key, a hash of 128 bits that is several times as fast as SHA-256. The nonce may
    repeat, since no hash leaves this process."""
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    except ImportError:  # ``--insecure`` works without the package
        return lambda data: hashlib.sha256(data).digest()
    cipher = AESGCM(os.urandom(16))
    return lambda data: cipher.encrypt(bytes(12), b"", data)
