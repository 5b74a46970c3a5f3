"""Connects the agent process ("hand") of a machine with the agents of all other machines.

An agent connects to those with lower numbers, whose addresses it learns from heartbeats. So while the first machine
coordinates, only that machine needs open ports. The links always use TLS, even with ``--insecure``, since they can
start programs.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from paceline.errors import HostError
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.network.link import Event, Link, LinkClosed, LinkEnded, LinkSettings, PeerConnected, Received
from paceline.network.listener import Listener
from paceline.network.tls import Credentials
from paceline.protocol.hosts.leader_election import ElectionHeartbeat
from paceline.protocol.hosts.link_session import LinkLimits, Peer
from paceline.starters.copies.run_replication import CopyMessage
from paceline.starters.ssh.agent_messages import Address, AgentConfig, Start, WorkerExited

AGENT, COPIES = "hand", "copies"  # kinds of connection; files use a separate one, so that they delay no heartbeat
_PATIENCE = LinkLimits(heartbeat_s=1.0, silence_s=5.0, give_up_s=10.0, window_bytes=8 * 2**20)
_MISSING_TICKS = 30
_DIAL_S, _AGAIN_S, _LAST_S = 10.0, 0.5, 2.0


class AgentHeartbeat(msgspec.Struct, frozen=True, tag=6):
    """The heartbeat that each machine's agent sends to all others once a second, with the addresses that it knows."""

    beat: ElectionHeartbeat
    addresses: tuple[Address | None, ...]
    linked: tuple[int, ...] = ()  # the machines to which the sender has a link


class AgentLinks:
    """The connections to the agents of all other machines.

    Listens at ``address``. ``sink`` gets the events of all connections, in their threads. Raises HostError.
    """

    def __init__(self, order: AgentConfig, address: Address, sink: Callable[[Event], None]) -> None:
        self._order, self._sink = order, sink
        self._credentials = Credentials.issue(JobKey(bytes.fromhex(order.key)))
        self._links = dict[int, Link]()  # machine index -> the connection to its agent
        # machine index -> the machines to which it has reported a connection
        self._linked = dict[int, tuple[int, ...]]()
        # pair of machines -> for how many seconds they have had no connection
        self._missing = Counter[tuple[int, int]]()
        self.addresses = list(order.addresses)
        self._listener = Listener(self._settings(AGENT, self._heard), *address, on_refused=lambda why: None)
        self.address = self.addresses[order.me] = address[0], self._listener.port
        for other in range(order.me):
            threading.Thread(target=self._keep_connected, args=(other,), daemon=True).start()

    def send(self, machine: int, message: AgentHeartbeat | Start | WorkerExited) -> bool:
        """Sends a message to a machine's agent, without blocking. Returns False if that fails."""
        with suppress(KeyError, LinkEnded, TimeoutError):
            self._links[machine].send(message, timeout_s=0)
            return True
        return False

    def tell_all(self, beat: ElectionHeartbeat) -> None:
        linked = tuple(machine for machine, link in list(self._links.items()) if link.ended is None)
        for machine in linked:
            self.send(machine, AgentHeartbeat(beat, tuple(self.addresses), linked))

    def learn(self, news: AgentHeartbeat) -> None:
        for machine, address in enumerate(news.addresses[: len(self.addresses)]):
            self.addresses[machine] = self.addresses[machine] or address

    def lacks_link(self, machine: int, other: int) -> bool:
        """Returns True once per outage, when ``machine`` has had no link to ``other`` for 30 s. Call every second."""
        is_missing = other not in self._linked.get(machine, (other,))
        self._missing[machine, other] = self._missing[machine, other] + 1 if is_missing else 0
        return self._missing[machine, other] == _MISSING_TICKS

    def dial(self, machine: int, role: str, sink: Callable[[Event], None]) -> Link | None:
        """Connects to a machine's agent. Returns None if its address is unknown or the connection fails."""
        if (address := self.addresses[machine]) is not None:
            with suppress(HostError):
                return connect(self._settings(role, sink), address, _DIAL_S)
        return None

    def close(self) -> None:
        """Closes all connections. Waits up to _LAST_S until the other agents have received the last messages."""
        links = list(self._links.values())
        closing = [threading.Thread(target=one.close, args=(_LAST_S,), daemon=True) for one in links]
        for thread in closing:
            thread.start()
        until_s = time.monotonic() + _LAST_S
        for thread in closing:
            thread.join(max(until_s - time.monotonic(), 0.0))

    def _settings(self, role: str, sink: Callable[[Event], None]) -> LinkSettings:
        messages: Any = AgentHeartbeat | Start | WorkerExited | CopyMessage
        me, name = Peer(self._order.me, role), self._order.name
        return LinkSettings(
            me=me, job=name, messages=messages, sink=sink, credentials=self._credentials, patience=_PATIENCE
        )

    def _heard(self, event: Event) -> None:
        peer = event.link.peer
        if not 0 <= peer.rank < len(self.addresses) or peer.rank == self._order.me:
            event.link.end("this run has no such machine")
        elif isinstance(event, PeerConnected | Received | LinkClosed):
            if isinstance(event, PeerConnected) and peer.role == AGENT:
                self._links[peer.rank] = event.link
            elif isinstance(event, Received) and isinstance(event.message, AgentHeartbeat):
                self._linked[peer.rank] = event.message.linked
            self._sink(event)

    def _keep_connected(self, machine: int) -> None:
        while True:
            link = self._links.get(machine)
            if link is None or link.ended is not None:
                self.dial(machine, AGENT, self._heard)
            time.sleep(_AGAIN_S)
