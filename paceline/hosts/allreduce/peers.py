"""Connects the lowest ranks of all hosts with each other, so that gradients need not pass through the coordinator.

Each worker listens at a port and publishes it in torch's store. Of two workers, the one with the higher rank connects.
If a link ends, all gradients go to the coordinator from then on.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Protocol

from paceline.errors import HostError
from paceline.hosts.allreduce.mirror import arithmetic
from paceline.hosts.allreduce.topology import Topology
from paceline.network.connect import connect
from paceline.network.link import Event, Link, LinkClosed, LinkEnded, PeerConnected, Received
from paceline.network.listener import Listener
from paceline.network.tensor_inbox import Bundle
from paceline.protocol.hosts import reduce_scatter
from paceline.protocol.hosts.link_session import InvalidMessage, Peer

_MEET_S = 20.0
_LOOK_S = 0.01
_LEAVE_S = 2.0
_LAST_S = 10.0  # after one host closes its connection, the others have this long to finish the step's messages
ROLE = "peer"
NOT_ONE = "- 0 -"  # published instead of an address by a worker that does not average with other hosts


class PeerListener(Protocol):
    """Receives the peers' messages for one optimizer. ``Reducers`` implements it, and documents the methods."""

    def place(self, sender: int, message: Any, size_bytes: int) -> memoryview | None: ...

    def heard(self, sender: int, message: Any, size_bytes: int) -> None: ...

    def changed(self) -> None: ...


class PeerSender:
    """Sends messages about one optimizer to the other hosts. Joins small messages into one. Not thread-safe."""

    def __init__(self, peers: Peers, index: int) -> None:
        self._peers, self._index = peers, index
        self._bundles: dict[int, Bundle[reduce_scatter.EnclosedMessage]] = {
            other: Bundle(partial(self._send, other)) for other in peers.others
        }

    def put(self, other: int, said: reduce_scatter.One, payload: memoryview | None = None) -> None:
        """Sends a message to worker ``other``. Do not change a large payload before it has arrived: it is not
        copied."""
        bundle, size = self._bundles[other], len(payload or b"")
        if bundle.has_room(size):
            bundle.enclose(reduce_scatter.EnclosedMessage(said, bytes(payload or b"")), size)
        else:
            self._peers.send(other, said, payload)

    def put_to_all(self, said: reduce_scatter.One) -> None:
        for other in self._peers.others:
            self.put(other, said)

    def send(self) -> None:
        for bundle in self._bundles.values():
            bundle.send()

    def _send(self, other: int, enclosed: list[reduce_scatter.EnclosedMessage]) -> None:
        match enclosed:
            case [reduce_scatter.EnclosedMessage(said=said, data=b"")]:
                self._peers.send(other, said)
            case _:
                self._peers.send(other, reduce_scatter.ReducerLetter(self._index, enclosed[-1].said.number, enclosed))


class Peers:
    """Connects worker ``rank`` with the lowest rank of each other host.

    ``coordinator``: the worker's connection to the coordinator, whose settings the new connections copy.
    """

    def __init__(self, rank: int, around: Topology, coordinator: Link) -> None:
        """Starts to listen for connections from other hosts. Raises HostError, LinkEnded."""
        self.rank, self._around = rank, around
        leads = around.leads
        after = leads.index(rank) + 1
        self.others = leads[after:] + leads[: after - 1]  # rotated, so that not all workers send to the same host first
        self._links: dict[int, Link] = {}
        self._reducers: dict[int, PeerListener] = {}  # optimizer index -> its all-reduce
        self.sent_bytes = 0
        self._first_end_s = math.inf  # monotonic time at which the first connection to another host ended
        self._end = dataclasses.replace(
            coordinator.settings,
            me=Peer(rank, ROLE),
            messages=reduce_scatter.AnyReducerMessage,
            sink=self._sink,
            place=self._place,
        )
        self._host = coordinator.own_address
        self._listener = Listener(self._end, self._host)

    def await_links(self) -> bool:
        """Waits for links to all other hosts. Returns False if a link fails, or if a host's CPU or torch differs."""
        self._around.tell(f"peer/{self.rank}", f"{self._host} {self._listener.port} {arithmetic()}")
        until_s = time.monotonic() + _MEET_S
        try:
            for other in self.others:
                told = self._around.ask(f"peer/{other}", until_s - time.monotonic())
                host, port, kind = told.split(" ", 2)
                if kind != arithmetic():
                    return False
                if other < self.rank:
                    self._links[other] = connect(self._end, (host, int(port)), until_s - time.monotonic())
            while not (self.are_all or self._has_ended) and time.monotonic() < until_s:
                time.sleep(_LOOK_S)
        except (HostError, TimeoutError, ValueError):
            return False
        return self.are_all

    @property
    def are_all(self) -> bool:
        return len(self._links) == len(self.others) and not self._has_ended

    @property
    def _has_ended(self) -> bool:
        return any(link.ended is not None for link in list(self._links.values()))

    @property
    def has_lost_one(self) -> bool:
        """True if a link has ended without the peer closing it."""
        return any(link.ended is not None and not link.peer_left for link in list(self._links.values()))

    def are_lost(self, hosts: Sequence[int]) -> bool:
        """True if it is useless to wait for more messages from ``hosts``.

        This is the case if one of them has closed its connection, or if any connection has failed. It is also the case
        if another host closed its connection over _LAST_S seconds ago, since ``hosts`` may be waiting for that host.
        """
        gone = [other for other, link in list(self._links.items()) if link.ended is not None]
        is_late = time.monotonic() > self._first_end_s + _LAST_S
        return self.has_lost_one or is_late or any(host in gone for host in hosts)

    def add(self, dist_optimizer: int, reducers: PeerListener) -> None:
        self._reducers[dist_optimizer] = reducers

    def send(self, other: int, message: reduce_scatter.ReducerMessage, payload: memoryview | None = None) -> None:
        """Sends a message. Does nothing if the link has ended: threads that wait for an answer notice that."""
        try:
            self._links[other].send(message, payload)
            self.sent_bytes += (
                message.size_bytes if isinstance(message, reduce_scatter.ReducerLetter) else len(payload or b"")
            )
        except LinkEnded:
            return

    def flush(self) -> None:
        """Waits until each worker has received everything, or its link has ended."""
        for link in self._links.values():
            try:
                link.flush()
            except LinkEnded:
                continue

    def close_links(self) -> None:
        """Closes all links. Waits up to _LEAVE_S until sent messages have arrived."""
        self._listener.close()
        until_s = time.monotonic() + _LEAVE_S
        for link in list(self._links.values()):  # a copy, since another worker may still connect
            link.close(max(until_s - time.monotonic(), 0.1))

    # --- called by the links' threads ---

    def _sink(self, event: Event) -> None:
        match event:
            case PeerConnected(link=link) if link.peer.rank not in self.others or link.peer.role != ROLE:
                raise InvalidMessage(f"{link.peer} is not the first worker of a machine; these are {self.others}")
            case PeerConnected(link=link) if link.peer.rank > self.rank:
                self._links[link.peer.rank] = link
            case Received(link=link, message=message, payload=payload) if message.dist_optimizer in self._reducers:
                self._reducers[message.dist_optimizer].heard(link.peer.rank, message, len(payload or b""))
            case LinkClosed():
                self._first_end_s = min(self._first_end_s, time.monotonic())
                for reducers in self._reducers.values():
                    reducers.changed()

    def _place(self, link: Link, message: Any, size_bytes: int) -> memoryview | None:
        reducers = self._reducers.get(message.dist_optimizer)
        return None if reducers is None else reducers.place(link.peer.rank, message, size_bytes)
