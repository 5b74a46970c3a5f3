"""Connects the lowest rank of each host to that of every other host, so that gradients can bypass the coordinator.

Each worker listens on a port and publishes it in the run's key-value store. In each pair, the higher rank connects to
the lower one. If a link ends, all gradients go to the coordinator until the hosts reconnect.

With local steps, hosts that cannot all reach each other, as behind NAT, keep only their links to the first host.
Its worker is then the only reducer, and computes the whole average. Later groups with the same two hosts skip the
attempt, since all hosts wait for its timeout.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from paceline.errors import HostError
from paceline.hosts.allreduce.mirror import arithmetic_fingerprint
from paceline.hosts.allreduce.placement import needs_same_arithmetic
from paceline.hosts.allreduce.topology import Topology
from paceline.hosts.links.lost_hosts import abort_when_host_is_lost
from paceline.network.connect import connect
from paceline.network.link import Link, LinkClosed, LinkEndedError, LinkEvent, PeerConnected, PeerMessage
from paceline.network.listener import Listener
from paceline.network.tensor_inbox import Coalescer
from paceline.paces import Pace
from paceline.protocol.hosts import reduce_scatter
from paceline.protocol.hosts.link_session import InvalidMessageError, PeerIdentity
from paceline.protocol.hosts.pace_choice import Route

_CONNECT_TIMEOUT_S = 20.0
_MESH_TIMEOUT_S = 4.0  # for a connection to another host than the first, once that host listens
_MESH_RETRY_INTERVAL_S = 600.0  # until a host that was unreachable is tried again
_POLL_INTERVAL_S = 0.01
_CLOSE_TIMEOUT_S = 2.0
_DRAIN_TIMEOUT_S = 10.0  # after one host closes its connection, the others have this long to finish the step's messages
# Heartbeats within a link's silence timeout. They are few, since h hosts have h(h-1) ends of links, most of them idle.
_HEARTBEATS_PER_TIMEOUT = 10
PEER_ROLE = "peer"
NO_ADDRESS = "- 0 0 -"  # a worker publishes this instead of an address if it does not average with other hosts


class PeerMessageHandler(Protocol):
    """Receives the peers' messages for one optimizer. ``InterHostAllReduce`` implements it, and documents the
    methods."""

    def get_buffer(self, sender: int, message: Any, size_bytes: int) -> memoryview | None: ...

    def on_message(self, sender: int, message: Any, size_bytes: int) -> None: ...

    def on_link_closed(self) -> None: ...


class _DiscardingHandler:
    """Discards the messages that other hosts send before they notice that this worker has left an all-reduce."""

    def get_buffer(self, sender: int, message: Any, size_bytes: int) -> memoryview:
        return memoryview(bytearray(size_bytes))

    def on_message(self, sender: int, message: Any, size_bytes: int) -> None: ...

    def on_link_closed(self) -> None: ...


class PeerSender:
    """Sends messages about one optimizer to the other hosts. Joins small messages into one. Not thread-safe."""

    def __init__(self, peers: PeerLinks, optimizer_index: int) -> None:
        self._peer_links = peers
        self._optimizer_index = optimizer_index
        self._coalescers: dict[int, Coalescer[reduce_scatter.InlineMessage]] = {
            peer: Coalescer(partial(self._send_coalesced, peer)) for peer in peers.peer_ranks
        }

    def enqueue(
        self, peer: int, message: reduce_scatter.SingleReducerMessage, payload: memoryview | None = None
    ) -> None:
        """Sends a message to worker ``peer``. A large payload is not copied, so do not change it until it has
        arrived."""
        coalescer = self._coalescers[peer]
        size = len(payload or b"")
        if coalescer.make_room_if_item_fits(size):
            coalescer.append(reduce_scatter.InlineMessage(message, bytes(payload or b"")), size)
        else:
            self._peer_links.send(peer, message, payload)

    def enqueue_for_all(self, message: reduce_scatter.SingleReducerMessage) -> None:
        for peer in self._peer_links.peer_ranks:
            self.enqueue(peer, message)

    def flush(self) -> None:
        for coalescer in self._coalescers.values():
            coalescer.flush()

    def _send_coalesced(self, peer: int, inline_messages: list[reduce_scatter.InlineMessage]) -> None:
        match inline_messages:
            case [reduce_scatter.InlineMessage(message=message, payload=b"")]:
                self._peer_links.send(peer, message)
            case _:
                self._peer_links.send(
                    peer,
                    reduce_scatter.CoalescedMessages(
                        self._optimizer_index, inline_messages[-1].message.step, inline_messages
                    ),
                )


class PeerLinks:
    """Connects worker ``rank`` with the lowest rank of each other host.

    ``coordinator``: the worker's connection to the coordinator, whose settings the new connections copy.
    ``retry_time_s_by_host``: the hosts that this worker could not reach. It is updated, and serves all of its groups.
    """

    def __init__(
        self, rank: int, topology: Topology, coordinator: Link, pace: Pace, retry_time_s_by_host: dict[str, float]
    ) -> None:
        """Starts to listen for connections from other hosts. Raises HostError, LinkEndedError."""
        self.rank = rank
        self._topology = topology
        self._retry_time_s_by_host = retry_time_s_by_host
        self._needs_same_arithmetic = needs_same_arithmetic(pace)
        local_roots = topology.first_rank_per_host
        # A single reducer saves no traffic over the coordinator. Its gain is overlap, which only local steps have.
        self._allows_one_reducer = pace.averages_parameters and len(local_roots) > 2
        self.has_one_reducer = False
        next_index = local_roots.index(rank) + 1
        # The list is rotated, so that not all workers send to the same host first.
        self.peer_ranks = local_roots[next_index:] + local_roots[: next_index - 1]
        self._links: dict[int, Link] = {}
        self._unused_links: list[Link] = []
        self._allreduce_by_optimizer: dict[int, PeerMessageHandler] = {}  # optimizer index -> its all-reduce
        self.sent_bytes = 0
        self.connect_start_s = math.inf  # when all hosts had published their addresses
        self._first_link_closed_at_s = math.inf  # monotonic time at which the first connection to another host ended
        limits = coordinator.settings.limits
        self._link_settings = dataclasses.replace(
            coordinator.settings,
            limits=dataclasses.replace(limits, heartbeat_interval_s=limits.silence_timeout_s / _HEARTBEATS_PER_TIMEOUT),
            identity=PeerIdentity(rank, PEER_ROLE),
            message_types=reduce_scatter.AnyReducerMessage,
            on_event=self._on_event,
            get_buffer=self._get_buffer,
        )
        self._listener = Listener(self._link_settings, coordinator.local_address)

    def wait_for_links(self) -> bool:
        """Waits for links to all other hosts. Returns False if a link fails, or if hosts that need the same arithmetic
        differ in CPU or torch build."""
        retry_times_s = (self._retry_time_s_by_host.get(self._topology.host_name(p), 0.0) for p in self.peer_ranks)
        skips_mesh = time.monotonic() < max(retry_times_s, default=0.0)
        own_address = f"{self._listener.host} {self._listener.port}"
        self._topology.publish_to_store(f"peer/{self.rank}", f"{own_address} {skips_mesh:d} {arithmetic_fingerprint()}")
        deadline_s = time.monotonic() + (self._topology.connect_timeout_s or _CONNECT_TIMEOUT_S)
        try:
            addresses = {}
            for peer in self.peer_ranks:
                published = self._topology.wait_for_value(f"peer/{peer}", deadline_s - time.monotonic())
                host, port, peer_skips_mesh, peer_arithmetic = published.split(" ", 3)
                skips_mesh |= peer_skips_mesh == "1"
                has_other_arithmetic = self._needs_same_arithmetic and peer_arithmetic != arithmetic_fingerprint()
                if has_other_arithmetic or published == NO_ADDRESS:
                    return False
                if peer < self.rank:
                    addresses[peer] = host, int(port)
            self.connect_start_s = time.monotonic()
            if self._allows_one_reducer:
                deadline_s += 2 * _MESH_TIMEOUT_S
                self._connect_by_best_route(addresses, deadline_s, skips_mesh=skips_mesh)
            else:
                for peer, address in addresses.items():
                    self._links[peer] = connect(self._link_settings, address, deadline_s - time.monotonic())
            while not (self.are_all_connected or self._has_ended_link) and time.monotonic() < deadline_s:
                time.sleep(_POLL_INTERVAL_S)
        except (HostError, TimeoutError, ValueError):
            return False
        for peer, link in list(self._links.items()):
            abort_when_host_is_lost(link, self._topology.host_name(peer))
        return self.are_all_connected

    def _connect_by_best_route(
        self, addresses: Mapping[int, tuple[str, int]], deadline_s: float, *, skips_mesh: bool
    ) -> None:
        """Connects as a full mesh if possible, else through the first host. ``addresses``: the listening address of
        each lower rank. Raises HostError, TimeoutError, ValueError."""
        first_only = dict(sorted(addresses.items())[:1])
        unreachable = self._connect_to_lower_ranks(first_only if skips_mesh else addresses, deadline_s)
        route = Route.ONE_REDUCER if skips_mesh or unreachable is not None else Route.MESH
        self._agree_on_route(Route.COORDINATOR if unreachable in first_only else route, deadline_s)
        if unreachable is not None:  # that host has agreed on the route, so it was not merely dead
            retry_time_s = time.monotonic() + _MESH_RETRY_INTERVAL_S
            self._retry_time_s_by_host[self._topology.host_name(unreachable)] = retry_time_s

    def _connect_to_lower_ranks(self, addresses: Mapping[int, tuple[str, int]], deadline_s: float) -> int | None:
        """Connects to the lower ranks until one fails, and returns that rank."""
        for peer in sorted(addresses):
            timeout_s = deadline_s - time.monotonic() if peer == min(addresses) else _MESH_TIMEOUT_S
            try:
                self._links[peer] = connect(self._link_settings, addresses[peer], timeout_s)
            except HostError:
                return peer
        return None

    def _agree_on_route(self, own_route: Route, deadline_s: float) -> None:
        """Keeps the links of the best route that all hosts have. Raises HostError, TimeoutError, ValueError."""
        self._topology.publish_to_store(f"route/{self.rank}", str(own_route.value))
        texts = [self._topology.wait_for_value(f"route/{p}", deadline_s - time.monotonic()) for p in self.peer_ranks]
        route = max(own_route, *(Route(int(text)) for text in texts))
        if route == Route.COORDINATOR:
            raise HostError("a machine cannot connect to the first machine")
        self.has_one_reducer = route == Route.ONE_REDUCER
        if self.has_one_reducer and (first := min(self.peer_ranks)) < self.rank:
            self.peer_ranks = [first]
            links, self._links = self._links, {first: self._links[first]}
            self._unused_links = [link for peer, link in list(links.items()) if peer != first]
        self._first_link_closed_at_s = math.inf

    @property
    def link_by_rank(self) -> dict[int, Link]:
        return dict(self._links)

    @property
    def are_all_connected(self) -> bool:
        return all(peer in self._links for peer in self.peer_ranks) and not self._has_ended_link

    @property
    def _has_ended_link(self) -> bool:
        return any(link.end_reason is not None for link in list(self._links.values()))

    @property
    def has_failed_link(self) -> bool:
        """True if a link was lost rather than closed by the peer."""
        return any(link.end_reason is not None and not link.closed_by_peer for link in list(self._links.values()))

    def is_any_host_lost(self, hosts: Sequence[int]) -> bool:
        """True if no more messages can be expected from ``hosts``.

        This is the case if one of them has closed its connection, or if any connection has failed. It is also the case
        if another host closed its connection over _DRAIN_TIMEOUT_S seconds ago, since ``hosts`` may be waiting for that
        host.
        """
        closed_peers = [peer for peer, link in list(self._links.items()) if link.end_reason is not None]
        is_late = time.monotonic() > self._first_link_closed_at_s + _DRAIN_TIMEOUT_S
        return self.has_failed_link or is_late or any(host in closed_peers for host in hosts)

    def register_allreduce(self, optimizer_index: int, allreduce: PeerMessageHandler) -> None:
        self._allreduce_by_optimizer[optimizer_index] = allreduce

    def unregister_allreduce(self, optimizer_index: int) -> None:
        """Drops a stopped all-reduce, so that its memory is freed. Other optimizers may still use the links."""
        if optimizer_index in self._allreduce_by_optimizer:
            self._allreduce_by_optimizer[optimizer_index] = _DiscardingHandler()

    def send(self, peer: int, message: reduce_scatter.ReducerMessage, payload: memoryview | None = None) -> None:
        """Sends a message. Does nothing if the link has ended; the threads waiting for a reply detect that
        themselves."""
        try:
            self._links[peer].send(message, payload)
            self.sent_bytes += (
                message.size_bytes if isinstance(message, reduce_scatter.CoalescedMessages) else len(payload or b"")
            )
        except LinkEndedError:
            return

    def send_at_once(
        self, peer: int, message: reduce_scatter.ReducerMessage, payload: memoryview | None = None
    ) -> None:
        """Like ``send``, but never blocks, so a link's thread may call it."""
        with suppress(LinkEndedError):
            self._links[peer].send_at_once(message, payload)
            self.sent_bytes += len(payload or b"")

    def flush(self) -> None:
        """Waits until each worker has received everything, or its link has ended."""
        for link in self._links.values():
            try:
                link.flush()
            except LinkEndedError:
                continue

    def close_links(self) -> None:
        """Closes all links. Waits up to _CLOSE_TIMEOUT_S until sent messages have arrived."""
        self._listener.close()
        deadline_s = time.monotonic() + _CLOSE_TIMEOUT_S
        for link in [*self._links.values(), *self._unused_links]:  # a copy, since another worker may still connect
            link.close(max(deadline_s - time.monotonic(), 0.1))

    # --- called by the links' threads ---

    def _on_event(self, event: LinkEvent) -> None:
        match event:
            case PeerConnected(link=link) if link.peer.rank not in self.peer_ranks or link.peer.role != PEER_ROLE:
                raise InvalidMessageError(
                    f"{link.peer} is not the first worker of a machine; these are {self.peer_ranks}"
                )
            case PeerConnected(link=link) if link.peer.rank > self.rank:
                self._links[link.peer.rank] = link
            case PeerMessage(link=link, message=message, payload=payload) if (
                message.dist_optimizer in self._allreduce_by_optimizer
            ):
                self._allreduce_by_optimizer[message.dist_optimizer].on_message(
                    link.peer.rank, message, len(payload or b"")
                )
            case LinkClosed(link=link) if link.peer.rank in self.peer_ranks:
                self._first_link_closed_at_s = min(self._first_link_closed_at_s, time.monotonic())
                for allreduce in self._allreduce_by_optimizer.values():
                    allreduce.on_link_closed()

    def _get_buffer(self, link: Link, message: Any, size_bytes: int) -> memoryview | None:
        allreduce = self._allreduce_by_optimizer.get(message.dist_optimizer)
        return None if allreduce is None else allreduce.get_buffer(link.peer.rank, message, size_bytes)
