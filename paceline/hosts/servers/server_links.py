"""Sends a worker's gradients straight to parameter servers on other hosts, and receives new parameters.

gradients of a server's parameters -> that server    sent before the worker requests the step
all other gradients -> the coordinator
parameters <- each server, after its step            the worker waits for all servers
"""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch

from paceline.core.memory.optimizer_layout import OptimizerSpec
from paceline.core.memory.optimizer_memory import OptimizerMemory
from paceline.core.memory.worker_slot import Slot
from paceline.core.params.average import Vectors
from paceline.errors import HostError
from paceline.hosts.allreduce.compressed_push_pull import WorkerCompressor
from paceline.hosts.allreduce.gradient_buckets import Bucket, buckets
from paceline.hosts.allreduce.sparse_allgather import rows_of
from paceline.hosts.codecs.codec import Codec
from paceline.hosts.servers.remote_server import ROLE
from paceline.hosts.servers.server_sharding import parts, whole
from paceline.network.connect import connect
from paceline.network.link import Event, Link, LinkClosed, LinkEnded, Received
from paceline.network.tensor_inbox import TensorInbox, send, send_range
from paceline.protocol.hosts import remote_messages, server_ranges
from paceline.protocol.hosts.link_session import InvalidMessage

_CONNECT_S = 30.0
_MAX_AHEAD = 2**10  # the most steps that a server can be ahead of this worker
_MAX_KEPT = 2**16  # size limit of the dicts and lists that servers' messages fill; exceeding it is an error


class ServerLinks:
    """A worker's links to the parameter servers at ``addresses``. ``coordinator``: the worker's link to its proxy.
    Raises HostError."""

    def __init__(self, coordinator: Link, addresses: Mapping[int, tuple[str, int]]) -> None:
        self._changed = threading.Condition()
        self.inboxes: dict[int, TensorInbox] = {server: TensorInbox() for server in addresses}
        # (server, optimizer, part) -> callback that decompresses a parameter delta and adds it to the parameters
        self.add: dict[tuple[int, int, int], Callable[[], None]] = {}
        self._came: dict[tuple[int, int, int], int] = {}  # (server, optimizer, part) -> step of the newest parameters
        self._tables: list[tuple[int, server_ranges.Newest]] = []  # (server, its message about changed rows)
        self._lost: str | None = None
        self._wants = 0
        end = dataclasses.replace(
            coordinator.settings, messages=server_ranges.ToWorker, sink=self._sink, place=self._place
        )
        self.by_server: dict[int, Link] = {}
        for server, address in addresses.items():
            link = self.by_server[server] = connect(end, address, _CONNECT_S)
            if (link.peer.role, link.peer.rank) != (ROLE, server):
                raise HostError(f"{link.peer} answered at the address of server {server}, {address[0]}:{address[1]}")

    def close_links(self) -> None:
        for link in self.by_server.values():
            link.close(1.0)

    def flush(self) -> None:
        for link in self.by_server.values():
            link.flush()

    def want(self, index: int, loads: int, *, again: bool) -> int:
        """Requests all parameters of optimizer ``index`` from all servers, and returns the request's number.

        ``loads``: servers answer once the run has loaded this many checkpoints. ``again``: the worker needs exact
        values in place of compressed ones. Raises LinkEnded.
        """
        self._wants += 1
        for link in self.by_server.values():
            link.send(server_ranges.GetValues(index, self._wants, loads, again))
        return self._wants

    def await_newest(
        self, index: int, of: Mapping[int, Sequence[int]], number: int
    ) -> Sequence[tuple[int, server_ranges.Newest]]:
        """Waits until servers have sent the parameters of step ``number`` or a later one. ``of``: server -> awaited
        parts of the parameters. Returns the servers' messages about changed rows of sparse parameters.
        Raises LinkEnded, and HostError if a server is impossibly far ahead."""
        awaited = [(server, index, part) for server, some in of.items() for part in some]
        with self._changed:
            while any(self._came.get(key, -1) < number for key in awaited):
                if self._lost is not None:
                    raise LinkEnded(self._lost)
                self._changed.wait()
            if any(self._came[key] > number + _MAX_AHEAD for key in awaited):
                there = [self._came[key] for key in awaited]
                raise HostError(f"servers report rounds {there}, but this worker is in round {number}")
            mine = [come for come in self._tables if come[1].dist_optimizer == index]
            self._tables = [come for come in self._tables if come[1].dist_optimizer != index]
        return mine

    # --- called by the links' threads ---

    def _sink(self, event: Event) -> None:
        match event:
            case Received(link=link, message=server_ranges.Newest() as come):
                if come.coded:
                    add = self.add.get((link.peer.rank, come.dist_optimizer, come.part))
                    if add is None:
                        raise InvalidMessage(f"{link.peer} sent compressed parameters, but this run has no codec")
                    add()
                with self._changed:
                    self._came[link.peer.rank, come.dist_optimizer, come.part] = come.number
                    if max(len(self._came), len(self._tables), len(come.tables)) > _MAX_KEPT:
                        raise InvalidMessage(f"{link.peer} sent more parts than there are")
                    if come.tables:
                        self._tables.append((link.peer.rank, come))
                    self._changed.notify_all()
            case LinkClosed(link=link, reason=reason):
                with self._changed:
                    self._lost = f"server {link.peer.rank}: {reason}"
                    self._changed.notify_all()

    def _place(self, link: Link, message: Any, size_bytes: int) -> memoryview | None:
        inbox = self.inboxes.get(link.peer.rank)
        return None if inbox is None else inbox.get_buffer(link, message, size_bytes)


class ShardedPushPull:
    """Sends a worker's gradients of optimizer ``index`` to the parameter servers that use them, and receives the new
    parameters."""

    def __init__(self, index: int, spec: OptimizerSpec, links: ServerLinks) -> None:
        self._index, self._spec, self._links = index, spec, links
        self.beside = whole(spec, [server for server in range(spec.servers) if server not in links.by_server])
        self._ranges = {server: whole(spec, [server]) for server in links.by_server}
        self._parts = {server: list(parts(spec, server)) for server in links.by_server}
        # server -> a gradient compressor for each of its parameter ranges
        self._coded: dict[int, list[WorkerCompressor]] = {server: [] for server in links.by_server}

    def expect(self, memory: OptimizerMemory, codec: Codec | None) -> None:
        """Prepares to receive the servers' new parameters in ``memory``."""
        table = self._spec.table
        for server in self._ranges:
            inbox, flush = self._links.inboxes[server], self._links.by_server[server].flush
            for vector in table.dense_sizes:
                inbox.expect(f"parameters/{self._index}/{vector}", memory.params[vector])
            if codec is not None:
                for part, one in parts(self._spec, server).items():
                    end = WorkerCompressor(codec, one.cut(buckets(table)), f"{self._index}/{part}", inbox, flush)
                    self._links.add[server, self._index, part] = partial(end.add_differences, memory.params)
                    self._coded[server].append(end)

    def put(self, some: Sequence[Bucket], gradient: Vectors) -> None:
        """Sends the dense gradients in these buckets to the servers that use them. Raises LinkEnded."""
        for server, one in self._ranges.items():
            link, coded = self._links.by_server[server], self._coded[server]
            for end in coded:
                for what, data in end.gradients(some, gradient):
                    send(link, what, data)
            for bucket in one.cut(some):
                if not any(bucket.vector in end.vectors for end in coded):
                    name = f"gradient/{self._index}/{bucket.vector}"
                    send_range(link, name, gradient[bucket.vector], bucket.start, bucket.stop)

    def put_rows(self, coordinator: Link, slot: Slot) -> dict[int, int]:
        """Sends each row of the sparse gradients to the server or coordinator that uses the row. Returns how many rows
        of each parameter the coordinator got, negative if a row occurs twice. Raises LinkEnded."""
        counts: dict[int, int] = {}
        ranges = [(coordinator, self.beside)]
        ranges += [(self._links.by_server[server], one) for server, one in self._ranges.items()]
        for param in slot.rows:  # also sends tables without a gradient; their row count is 0
            brought = rows_of(slot, param, self._spec.table.entries[param])
            for link, one in ranges:
                some = brought.select(one.rows_in(param, brought.indices))
                count = len(some.indices) if some.unique else -len(some.indices)
                if link is coordinator:
                    counts[param] = count
                else:
                    send(link, f"count/{self._index}/{param}", torch.tensor([count]))
                send(link, f"numbers/{self._index}/{param}", some.numbers)
                send(link, f"values/{self._index}/{param}", some.values)
        return counts

    def flush(self) -> None:
        self._links.flush()

    def end_coded_step(self, *, counted: bool) -> None:
        for coded in self._coded.values():
            for end in coded:
                end.end_coded_step(counted=counted)

    def take_newest(self, told: remote_messages.Await, shared: Callable[[int], torch.Tensor]) -> None:
        """Waits for the newest parameters. Writes changed rows of a sparse parameter to the tensor ``shared(param)``.
        Raises LinkEnded, HostError, ConfigError."""
        come: list[tuple[int, server_ranges.Newest]] = []
        if told.comes:
            come += self._links.await_newest(self._index, self._parts, told.number)
        if told.again or not told.comes:
            number = self._links.want(self._index, told.loads, again=told.again)
            come += self._links.await_newest(
                self._index, {server: [server_ranges.WHOLE] for server in self._ranges}, number
            )
        for server, newest in come:
            inbox = self._links.inboxes[server]
            for param in newest.tables:
                numbers = inbox.take(f"numbers/{self._index}/{newest.part}/{param}", torch.int64)
                if not len(numbers) or len(self._ranges[server].rows_in(param, numbers)) < len(numbers):
                    raise HostError(f"server {server} sent rows of parameter {param} that belong to another server")
                table = shared(param)
                shape = (len(numbers), table.shape[1])
                rows = inbox.take(f"rows/{self._index}/{newest.part}/{param}", table.dtype, shape)
                with torch.no_grad():
                    table[numbers] = rows
