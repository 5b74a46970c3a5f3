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
from paceline.core.memory.worker_slot import WorkerSlot
from paceline.core.params.average import FlatVectors
from paceline.errors import HostError
from paceline.hosts.allreduce.compressed_push_pull import WorkerCompressor
from paceline.hosts.allreduce.gradient_buckets import Bucket, make_buckets
from paceline.hosts.allreduce.sparse_allgather import read_sparse_gradient
from paceline.hosts.codecs.codec import Codec
from paceline.hosts.servers.remote_server import SERVER_ROLE
from paceline.hosts.servers.server_sharding import dense_checksum, param_range_of_servers, server_shards
from paceline.network.connect import connect
from paceline.network.link import Link, LinkClosed, LinkEndedError, LinkEvent, PeerMessage
from paceline.network.shared_port import format_address
from paceline.network.tensor_inbox import TensorInbox, send_range, send_tensor
from paceline.protocol.hosts import remote_messages, server_protocol
from paceline.protocol.hosts.link_session import InvalidMessageError

_CONNECT_TIMEOUT_S = 30.0
_MAX_SERVER_LEAD_STEPS = 2**10  # the most steps that a server can be ahead of this worker
_MAX_TRACKED_ENTRIES = 2**16  # most entries in a dict or list that is filled from servers' messages; more is an error


class ServerLinks:
    """A worker's links to the parameter servers at ``addresses``. ``coordinator``: the worker's link to its proxy.
    Raises HostError."""

    def __init__(self, coordinator: Link, addresses: Mapping[int, tuple[str, int]]) -> None:
        self._state_changed_condition = threading.Condition()
        self.inbox_by_server: dict[int, TensorInbox] = {server: TensorInbox() for server in addresses}
        # (server, optimizer, part) -> callback that decompresses a parameter delta and adds it to the parameters
        self.apply_delta_callbacks: dict[tuple[int, int, int], Callable[[], None]] = {}
        # (server, optimizer, shard) -> the step of the latest parameters that were received.
        self._received_version_by_shard: dict[tuple[int, int, int], int] = {}
        # (server, message) for each received update of sparse rows that has not been applied yet.
        self._pending_sparse_updates: list[tuple[int, server_protocol.ParametersUpdated]] = []
        self._lost_reason: str | None = None
        self._last_request_id = 0
        settings = dataclasses.replace(
            coordinator.settings,
            message_types=server_protocol.ServerToWorker,
            on_event=self._on_event,
            get_buffer=self._get_buffer,
        )
        self.links_by_server: dict[int, Link] = {}
        for server, address in addresses.items():
            link = connect(settings, address, _CONNECT_TIMEOUT_S)
            self.links_by_server[server] = link
            if (link.peer.role, link.peer.rank) != (SERVER_ROLE, server):
                raise HostError(f"{link.peer} answered at the address of server {server}, {format_address(address)}")

    def close_links(self) -> None:
        for link in self.links_by_server.values():
            link.close(1.0)

    def flush(self) -> None:
        for link in self.links_by_server.values():
            link.flush()

    def request_parameters(
        self, optimizer_index: int, num_loads: int, *, needs_exact_values: bool, checksum_by_server: Mapping[int, bytes]
    ) -> int:
        """Requests all parameters of optimizer ``optimizer_index`` from all servers, and returns the request's number.

        ``num_loads``: servers answer once the run has loaded this many checkpoints. ``needs_exact_values``: True to
        request exact values instead of compressed ones. Raises LinkEndedError.
        """
        self._last_request_id += 1
        for server, link in self.links_by_server.items():
            checksum = checksum_by_server.get(server, b"")
            link.send(
                server_protocol.PullParameters(
                    optimizer_index, self._last_request_id, num_loads, needs_exact_values, checksum
                )
            )
        return self._last_request_id

    def wait_for_parameters(
        self, optimizer_index: int, shards_by_server: Mapping[int, Sequence[int]], version: int
    ) -> Sequence[tuple[int, server_protocol.ParametersUpdated]]:
        """Waits until servers have sent the parameters of step ``version`` or a later one. ``shards_by_server``: for
        each server, the parameter shards to wait for. Returns the servers' messages about changed rows of sparse
        parameters. Raises LinkEndedError, and HostError if a server is impossibly far ahead."""
        awaited = [(server, optimizer_index, shard) for server, shards in shards_by_server.items() for shard in shards]
        with self._state_changed_condition:
            while any(self._received_version_by_shard.get(key, -1) < version for key in awaited):
                if self._lost_reason is not None:
                    raise LinkEndedError(self._lost_reason)
                self._state_changed_condition.wait()
            if any(self._received_version_by_shard[key] > version + _MAX_SERVER_LEAD_STEPS for key in awaited):
                versions = [self._received_version_by_shard[key] for key in awaited]
                raise HostError(f"servers report steps {versions}, but this worker is in step {version}")
            updates = [update for update in self._pending_sparse_updates if update[1].dist_optimizer == optimizer_index]
            self._pending_sparse_updates = [
                update for update in self._pending_sparse_updates if update[1].dist_optimizer != optimizer_index
            ]
        return updates

    # --- called by the links' threads ---

    def _on_event(self, event: LinkEvent) -> None:
        match event:
            case PeerMessage(link=link, message=server_protocol.ParametersUpdated() as update):
                if update.is_compressed:
                    apply_delta = self.apply_delta_callbacks.get((link.peer.rank, update.dist_optimizer, update.shard))
                    if apply_delta is None:
                        raise InvalidMessageError(f"{link.peer} sent compressed parameters, but this run has no codec")
                    apply_delta()
                with self._state_changed_condition:
                    self._received_version_by_shard[link.peer.rank, update.dist_optimizer, update.shard] = (
                        update.version
                    )
                    if (
                        max(
                            len(self._received_version_by_shard),
                            len(self._pending_sparse_updates),
                            len(update.changed_sparse_param_indices),
                        )
                        > _MAX_TRACKED_ENTRIES
                    ):
                        raise InvalidMessageError(f"{link.peer} sent more shards or parameters than there are")
                    if update.changed_sparse_param_indices:
                        self._pending_sparse_updates.append((link.peer.rank, update))
                    self._state_changed_condition.notify_all()
            case LinkClosed(link=link, reason=reason):
                with self._state_changed_condition:
                    self._lost_reason = f"server {link.peer.rank}: {reason}"
                    self._state_changed_condition.notify_all()

    def _get_buffer(self, link: Link, message: Any, size_bytes: int) -> memoryview | None:
        inbox = self.inbox_by_server.get(link.peer.rank)
        return None if inbox is None else inbox.get_buffer(link, message, size_bytes)


class ShardedPushPull:
    """Sends a worker's gradients for optimizer ``optimizer_index`` to the parameter servers that own the parameters,
    and receives the updated parameters."""

    def __init__(self, optimizer_index: int, spec: OptimizerSpec, links: ServerLinks) -> None:
        self._optimizer_index = optimizer_index
        self._spec = spec
        self._links = links
        self._initial_params: FlatVectors | None = None  # the script's own values, until the first pull
        self.coordinator_param_range = param_range_of_servers(
            spec, [server for server in range(spec.max_servers) if server not in links.links_by_server]
        )
        self._param_range_by_server = {
            server: param_range_of_servers(spec, [server]) for server in links.links_by_server
        }
        self._shards_by_server = {server: list(server_shards(spec, server)) for server in links.links_by_server}
        # server -> a gradient compressor for each of its parameter ranges
        self._compressors_by_server: dict[int, list[WorkerCompressor]] = {
            server: [] for server in links.links_by_server
        }

    def register_param_receive_buffers(self, memory: OptimizerMemory, codec: Codec | None) -> None:
        """Prepares to receive the servers' new parameters in ``memory``."""
        layout = self._spec.param_layout
        self._initial_params = memory.params
        for server in self._param_range_by_server:
            inbox = self._links.inbox_by_server[server]
            for vector in layout.dense_vector_sizes:
                inbox.register_destination(f"parameters/{self._optimizer_index}/{vector}", memory.params[vector])
            if codec is not None:
                for shard, param_range in server_shards(self._spec, server).items():
                    compressor = WorkerCompressor(
                        codec,
                        param_range.intersect_buckets(make_buckets(layout)),
                        f"{self._optimizer_index}/{shard}",
                        inbox,
                    )
                    self._links.apply_delta_callbacks[server, self._optimizer_index, shard] = partial(
                        compressor.apply_parameter_deltas, memory.params
                    )
                    self._compressors_by_server[server].append(compressor)

    def push_dense(self, selected_buckets: Sequence[Bucket], gradient: FlatVectors) -> None:
        """Sends the dense gradients in these buckets to the servers that use them. Raises LinkEndedError."""
        for server, param_range in self._param_range_by_server.items():
            link = self._links.links_by_server[server]
            compressors = self._compressors_by_server[server]
            for compressor in compressors:
                for payload_name, data in compressor.encode_gradients(selected_buckets, gradient):
                    send_tensor(link, payload_name, data)
            for bucket in param_range.intersect_buckets(selected_buckets):
                if not any(bucket.vector_name in compressor.compressed_vector_names for compressor in compressors):
                    name = f"gradient/{self._optimizer_index}/{bucket.vector_name}"
                    send_range(link, name, gradient[bucket.vector_name], bucket.start, bucket.stop)

    def push_sparse(self, coordinator: Link, slot: WorkerSlot) -> dict[int, int]:
        """Sends each row of the sparse gradients to the server or coordinator that uses the row. For each parameter,
        returns the number of rows sent to the coordinator, negated if a row occurs twice. Raises LinkEndedError."""
        counts: dict[int, int] = {}
        ranges = [(coordinator, self.coordinator_param_range)]
        ranges += [
            (self._links.links_by_server[server], param_range)
            for server, param_range in self._param_range_by_server.items()
        ]
        for param in slot.sparse_indices:  # tables without a gradient are sent too, with a row count of 0
            gradient = read_sparse_gradient(slot, param, self._spec.param_layout.entries[param])
            for link, param_range in ranges:
                selected_rows = gradient.select_rows(param_range.owned_row_positions(param, gradient.indices))
                count = len(selected_rows.indices) if selected_rows.is_coalesced else -len(selected_rows.indices)
                if link is coordinator:
                    counts[param] = count
                else:
                    send_tensor(link, f"count/{self._optimizer_index}/{param}", torch.tensor([count], device="cpu"))
                send_tensor(link, f"numbers/{self._optimizer_index}/{param}", selected_rows.encoded_indices)
                send_tensor(link, f"values/{self._optimizer_index}/{param}", selected_rows.values)
        return counts

    def flush(self) -> None:
        self._links.flush()

    def end_step(self, *, applied: bool) -> None:
        for compressors in self._compressors_by_server.values():
            for compressor in compressors:
                compressor.end_step(applied=applied)

    def pull_parameters(
        self, command: remote_messages.WaitForServers, get_shared_param: Callable[[int], torch.Tensor]
    ) -> None:
        """Waits for the latest parameters. Writes changed rows of a sparse parameter to the tensor
        ``get_shared_param(param)``. Raises LinkEndedError, HostError, ConfigError."""
        updates: list[tuple[int, server_protocol.ParametersUpdated]] = []
        initial, self._initial_params = self._initial_params, None
        if command.is_sent_unrequested:
            updates += self._links.wait_for_parameters(self._optimizer_index, self._shards_by_server, command.version)
        # At an asynchronous pace, servers send a new worker no dense values until it asks for them.
        needs_exact_values = command.needs_exact_values or bool(initial and self._spec.num_async_shards)
        if needs_exact_values or not command.is_sent_unrequested:
            ranges = self._param_range_by_server
            checksums = {server: dense_checksum(ranges[server], initial) for server in ranges} if initial else {}
            request_id = self._links.request_parameters(
                self._optimizer_index,
                command.num_checkpoints_loaded,
                needs_exact_values=needs_exact_values,
                checksum_by_server=checksums,
            )
            updates += self._links.wait_for_parameters(
                self._optimizer_index,
                {server: [server_protocol.ALL_SHARDS] for server in self._param_range_by_server},
                request_id,
            )
        for server, update in updates:
            inbox = self._links.inbox_by_server[server]
            for param in update.changed_sparse_param_indices:
                row_indices = inbox.take(f"numbers/{self._optimizer_index}/{update.shard}/{param}", torch.int64)
                if not len(row_indices) or len(
                    self._param_range_by_server[server].owned_row_positions(param, row_indices)
                ) < len(row_indices):
                    raise HostError(f"server {server} sent rows of parameter {param} that belong to another server")
                weight = get_shared_param(param)
                shape = (len(row_indices), weight.shape[1])
                rows = inbox.take(f"rows/{self._optimizer_index}/{update.shard}/{param}", weight.dtype, shape)
                with torch.no_grad():
                    weight[row_indices] = rows
