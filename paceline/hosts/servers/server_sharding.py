"""Divides an optimizer's parameters and state among servers on several hosts, and sends them. All functions that send
raise LinkEnded."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import torch

from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.params.average import Vectors, spans_of
from paceline.core.params.flat_layout import FlatLayout
from paceline.hosts.allreduce.gradient_buckets import Bucket
from paceline.network.link import Link
from paceline.network.tensor_inbox import send, send_range
from paceline.protocol.hosts.server_ranges import parts_of
from paceline.protocol.partition import Piece


@dataclass(frozen=True)
class ServerRange:
    """The part of the parameters that one server, or several servers, store."""

    blocks: tuple[Piece, ...]
    spans: Sequence[tuple[str, int, int]]  # ranges of dense parameters: (name of the flat vector, start, stop)
    tables: Sequence[tuple[int, int, int]]  # row ranges of sparse parameters: (parameter index, start, stop)

    @staticmethod
    def of(table: FlatLayout, blocks: Sequence[Piece]) -> ServerRange:
        tables = []
        for block in blocks:
            entry = table.entries[block.param]
            if entry.row:
                tables.append((block.param, block.start // entry.row, min(block.stop, entry.size) // entry.row))
        return ServerRange(tuple(blocks), spans_of(table, blocks), tables)

    def within(self, vector: str, start: int, stop: int) -> Iterable[tuple[int, int]]:
        """Yields the index ranges within ``[start, stop)`` that these servers store of the flat tensor ``vector``."""
        for of, first, end in self.spans:
            if of == vector and max(first, start) < min(end, stop):
                yield max(first, start), min(end, stop)

    def cut(self, some: Iterable[Bucket]) -> list[Bucket]:
        """Returns the parts of these buckets that these servers store."""
        return [
            Bucket(bucket.vector, start, stop, ())
            for bucket in some
            for start, stop in self.within(bucket.vector, bucket.start, bucket.stop)
        ]

    def rows_in(self, param: int, numbers: torch.Tensor) -> torch.Tensor:
        """Returns the positions in ``numbers``, a tensor of row indices, of the rows that these servers store."""
        of_them, is_in = numbers.numpy(), np.zeros(len(numbers), dtype=bool)
        for of, first, end in self.tables:
            if of == param:
                is_in |= (of_them >= first) & (of_them < end)
        return torch.from_numpy(np.flatnonzero(is_in))  # six times as fast as torch's nonzero


def parts(spec: OptimizerSpec, server: int) -> dict[int, ServerRange]:
    cuts = spec.cut(spec.parts or spec.servers)
    mine = parts_of(server, spec.servers, spec.parts)
    return {part: ServerRange.of(spec.table, cuts[part if spec.parts else server]) for part in mine}


def whole(spec: OptimizerSpec, servers: Iterable[int]) -> ServerRange:
    """Returns the parameters of all these servers as one range."""
    of_them = [one for server in servers for one in parts(spec, server).values()]
    return ServerRange.of(spec.table, [block for one in of_them for block in one.blocks])


def send_parameters(link: Link, index: int, memory: OptimizerMemory, table: FlatLayout, some: ServerRange) -> None:
    for span in some.spans:
        send_span(link, index, memory.params, *span)
    for param, first, end in some.tables:
        entry = table.entries[param]
        start = entry.offset + first * entry.row
        send_span(link, index, memory.params, entry.vector, start, start + (end - first) * entry.row)


def send_state(link: Link, index: int, memory: OptimizerMemory, some: ServerRange) -> None:
    state = memory.state_bytes()
    for first, end in memory.state.plan.ranges(some.blocks):
        send_range(link, f"state/{index}", state, first, end)


def send_span(link: Link, index: int, vectors: Vectors, vector: str, start: int, stop: int) -> int:
    return send_range(link, f"parameters/{index}/{vector}", vectors[vector], start, stop)


def send_rows(link: Link, index: int, part: int, param: int, numbers: torch.Tensor, table: torch.Tensor) -> None:
    """Sends the rows of sparse parameter ``param`` that have the indices ``numbers``, and these indices."""
    send(link, f"numbers/{index}/{part}/{param}", numbers)
    send(link, f"rows/{index}/{part}/{param}", table[numbers])
