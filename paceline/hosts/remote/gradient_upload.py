"""Sends a remote worker's own gradients to its proxy and to servers, compressed if the run has a codec."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch

from paceline.core.memory.worker_slot import WorkerSlot
from paceline.core.params.flat_layout import FlatLayout
from paceline.core.params.sparse_gradients import count_value_rows
from paceline.hosts.allreduce.compressed_push_pull import WorkerCompressor
from paceline.hosts.allreduce.compressed_updates import send_update
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.hosts.codecs.codec import Codec
from paceline.hosts.links.worker_link import ProxyChannel
from paceline.hosts.servers.server_links import ShardedPushPull
from paceline.network.tensor_inbox import send_range

# (name, tensor, start, stop): sends values ``[start, stop)``.
type OutgoingRange = tuple[str, torch.Tensor, int, int]


class GradientUploader:
    slot: WorkerSlot  # has the gradients

    def __init__(self, channel: ProxyChannel, optimizer_index: int, layout: FlatLayout) -> None:
        self._channel = channel
        self.optimizer_index = optimizer_index
        self._layout = layout
        self.compressor: WorkerCompressor | None = None
        self.server_push_pull: ShardedPushPull | None = None  # None without servers on other hosts

    def send_buckets(self, buckets: Sequence[Bucket]) -> None:
        with self._channel.exit_on_disconnect():
            self.send_ranges(self.iter_ranges(buckets))

    def send_compressed_update(self, codec: Codec) -> None:
        send_update(codec, self.slot.gradient, f"update/{self.optimizer_index}", self._channel.send_tensor)

    def send_ranges(self, ranges: Iterable[OutgoingRange]) -> None:
        """Raises LinkEndedError."""
        for outgoing in ranges:
            send_range(self._channel.link, *outgoing)

    def iter_ranges(self, selected_buckets: Sequence[Bucket]) -> Iterable[OutgoingRange]:
        """Yields what to send: the dense gradients in these buckets, and the rows of all sparse gradients."""
        yield from self.route_dense_gradients(selected_buckets)
        slot = self.slot
        for index, signed_count in self.sparse_row_counts().items():
            entry = self._layout.entries[index]
            row_indices = slot.sparse_indices[index][1 : abs(signed_count) + 1]
            values = self._layout.param_view(entry, slot.gradient[entry.vector_name]).view(-1)
            size = count_value_rows(row_indices) * entry.sparse_row_length
            yield f"numbers/{self.optimizer_index}/{index}", row_indices, 0, len(row_indices)
            yield f"values/{self.optimizer_index}/{index}", values[:size], 0, size

    def route_dense_gradients(self, selected_buckets: Sequence[Bucket]) -> Iterable[OutgoingRange]:
        """Sends buckets of gradients to servers on other hosts, and yields the gradients for the coordinator.
        Compresses gradients if the run has a codec."""
        vectors = self.slot.gradient
        compressor = self.compressor
        if self.server_push_pull is not None:
            self.server_push_pull.push_dense(selected_buckets, vectors)
            selected_buckets = self.server_push_pull.coordinator_param_range.intersect_buckets(selected_buckets)
        for name, data in () if compressor is None else compressor.encode_gradients(selected_buckets, vectors):
            yield name, data, 0, len(data)
        for bucket in selected_buckets:
            if compressor is None or bucket.vector_name not in compressor.compressed_vector_names:
                yield (
                    f"gradient/{self.optimizer_index}/{bucket.vector_name}",
                    vectors[bucket.vector_name],
                    bucket.start,
                    bucket.stop,
                )

    def iter_uncompressed_ranges(self) -> Iterable[OutgoingRange]:
        for vector, size in self._layout.dense_vector_sizes.items():
            yield f"gradient/{self.optimizer_index}/{vector}", self.slot.gradient[vector], 0, size
        yield from self.iter_ranges(())

    def sparse_row_counts(self) -> dict[int, int]:
        """Maps each embedding table's index to the row count of its gradient, negative if a row occurs twice."""
        slot = self.slot
        return {
            index: int(row_buffer[0]) for index, row_buffer in slot.sparse_indices.items() if slot.gradient_mask[index]
        }
