"""Shards an optimizer's parameters and state across servers on several hosts, and sends the shards. Every function that
sends may raise LinkEndedError."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import torch

from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.params.average import FlatVectors, merged_dense_ranges
from paceline.core.params.flat_layout import FlatLayout
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.network.block_checksums import find_nonzero_blocks
from paceline.network.link import Link
from paceline.network.tensor_bytes import as_bytes
from paceline.network.tensor_inbox import send_range, send_tensor
from paceline.protocol.hosts.server_protocol import server_shard_indices
from paceline.protocol.partition import ParamSlice


@dataclass(frozen=True)
class ServerParamRange:
    """The part of the parameters that is stored on one server, or on a group of servers."""

    blocks: tuple[ParamSlice, ...]
    dense_spans: Sequence[tuple[str, int, int]]  # ranges of dense parameters: (name of the flat vector, start, stop)
    sparse_row_ranges: Sequence[tuple[int, int, int]]  # row ranges of sparse parameters: (parameter index, start, stop)

    @staticmethod
    def from_blocks(layout: FlatLayout, blocks: Sequence[ParamSlice]) -> ServerParamRange:
        row_ranges = []
        for block in blocks:
            entry = layout.entries[block.param_index]
            if entry.sparse_row_length:
                row_ranges.append(
                    (
                        block.param_index,
                        block.start // entry.sparse_row_length,
                        min(block.stop, entry.numel) // entry.sparse_row_length,
                    )
                )
        return ServerParamRange(tuple(blocks), merged_dense_ranges(layout, blocks), row_ranges)

    def intersect_range(self, vector: str, start: int, stop: int) -> Iterable[tuple[int, int]]:
        """Yields the parts of the range ``[start, stop)`` of the flat tensor ``vector`` that these servers store."""
        for key, first, end in self.dense_spans:
            if key == vector and max(first, start) < min(end, stop):
                yield max(first, start), min(end, stop)

    def intersect_buckets(self, buckets: Iterable[Bucket]) -> list[Bucket]:
        """Returns the parts of these buckets that these servers store."""
        return [
            Bucket(bucket.vector_name, start, stop, ())
            for bucket in buckets
            for start, stop in self.intersect_range(bucket.vector_name, bucket.start, bucket.stop)
        ]

    def owned_row_positions(self, param: int, row_indices: torch.Tensor) -> torch.Tensor:
        """Returns the positions of the entries of ``row_indices`` that refer to rows stored on these servers."""
        indices = row_indices.numpy()
        is_owned = np.zeros(len(row_indices), dtype=bool)
        for key, first, end in self.sparse_row_ranges:
            if key == param:
                is_owned |= (indices >= first) & (indices < end)
        return torch.from_numpy(np.flatnonzero(is_owned))  # six times as fast as torch's nonzero


def server_shards(spec: OptimizerSpec, server: int) -> dict[int, ServerParamRange]:
    shard_blocks = spec.split_into_shards(spec.num_async_shards or spec.max_servers)
    shard_indices = server_shard_indices(server, spec.max_servers, spec.num_async_shards)
    return {
        shard: ServerParamRange.from_blocks(spec.param_layout, shard_blocks[shard if spec.num_async_shards else server])
        for shard in shard_indices
    }


def param_range_of_servers(spec: OptimizerSpec, servers: Iterable[int]) -> ServerParamRange:
    """Returns the parameters of all these servers as one range."""
    ranges = [param_range for server in servers for param_range in server_shards(spec, server).values()]
    return ServerParamRange.from_blocks(
        spec.param_layout, [block for param_range in ranges for block in param_range.blocks]
    )


def send_parameters(
    link: Link, optimizer_index: int, memory: OptimizerMemory, layout: FlatLayout, param_range: ServerParamRange
) -> None:
    for span in param_range.dense_spans:
        send_parameter_span(link, optimizer_index, memory.params, *span)
    for param, first, end in param_range.sparse_row_ranges:
        entry = layout.entries[param]
        start = entry.offset + first * entry.sparse_row_length
        send_parameter_span(
            link,
            optimizer_index,
            memory.params,
            entry.vector_name,
            start,
            start + (end - first) * entry.sparse_row_length,
        )


def send_optimizer_state(
    link: Link,
    optimizer_index: int,
    memory: OptimizerMemory,
    param_range: ServerParamRange,
    *,
    skip_zeros: bool = False,
) -> None:
    """``skip_zeros``: the receiver's memory is new, so it has only zeros."""
    state = memory.optimizer_state_byte_view()
    for first, end in memory.state.layout.state_byte_ranges(param_range.blocks):
        for start, stop in find_nonzero_blocks(as_bytes(state[first:end])) if skip_zeros else [(0, end - first)]:
            send_range(link, f"state/{optimizer_index}", state, first + start, first + stop)


def dense_checksum(param_range: ServerParamRange, vectors: FlatVectors) -> bytes:
    """Returns the SHA-256 of the dense parameters in this range."""
    digest = hashlib.sha256()
    for vector, start, stop in param_range.dense_spans:
        digest.update(as_bytes(vectors[vector][start:stop]))
    return digest.digest()


def send_parameter_span(
    link: Link, optimizer_index: int, vectors: FlatVectors, vector: str, start: int, stop: int
) -> int:
    return send_range(link, f"parameters/{optimizer_index}/{vector}", vectors[vector], start, stop)


def send_sparse_parameter_rows(
    link: Link, optimizer_index: int, shard: int, param: int, row_indices: torch.Tensor, weight: torch.Tensor
) -> None:
    """Sends ``row_indices`` and the corresponding rows of the sparse parameter ``param``."""
    send_tensor(link, f"numbers/{optimizer_index}/{shard}/{param}", row_indices)
    send_tensor(link, f"rows/{optimizer_index}/{shard}/{param}", weight[row_indices])
