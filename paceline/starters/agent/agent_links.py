"""Connects the agent process of a machine with the agents of all other machines.

An agent connects to the agents with lower indices, and learns their addresses from heartbeats. So while the first
machine coordinates, only that machine needs open ports. The links always use TLS, even with ``--insecure``, since their
messages can start programs.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any

import msgspec

from paceline.errors import HostError
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.network.link import Link, LinkClosed, LinkEndedError, LinkEvent, LinkSettings, PeerConnected, PeerMessage
from paceline.network.listener import Listener
from paceline.network.tls import TlsCredentials
from paceline.protocol.hosts.leader_election import ElectionHeartbeat
from paceline.protocol.hosts.link_session import LinkLimits, PeerIdentity
from paceline.starters.agent.agent_messages import Address, AgentConfig, StartWorker, VariablesShared, WorkerExited
from paceline.starters.copies.run_transfer import ReplicationMessage
from paceline.system.tcp_silence import find_unresponsive_addresses

# Kinds of connection. Files use a separate connection, so that they do not delay heartbeats.
AGENT_LINK_ROLE = "hand"
REPLICATION_LINK_ROLE = "copies"
# The silence timeout exceeds UNRESPONSIVE_TIMEOUT_TICKS, since only an open connection shows whether the peer's kernel
# responds.
_LINK_LIMITS = LinkLimits(
    heartbeat_interval_s=1.0, silence_timeout_s=10.0, reconnect_timeout_s=10.0, max_unacked_bytes=8 * 2**20
)
_OUTAGE_WARNING_TICKS = 30
_CONNECT_TIMEOUT_S = 10.0
_RECONNECT_INTERVAL_S = 0.5
_CLOSE_TIMEOUT_S = 2.0


class AgentHeartbeat(msgspec.Struct, frozen=True, tag=6):
    """The heartbeat that each machine's agent sends to all others once a second, with the addresses that it knows."""

    election_heartbeat: ElectionHeartbeat
    addresses: tuple[Address | None, ...]
    connected_hosts: tuple[int, ...] = ()  # the machines to which the sender has a link


class AgentLinks:
    """The connections to the agents of all other machines.

    Listens at ``address``. ``sink`` gets the events of all connections, in their threads. Raises HostError.
    """

    def __init__(self, config: AgentConfig, address: Address, sink: Callable[[LinkEvent], None]) -> None:
        self._config = config
        self._event_callback = sink
        self._tls_credentials = TlsCredentials.issue(JobKey(bytes.fromhex(config.job_key_hex)))
        self._link_by_host = dict[int, Link]()  # machine index -> the connection to its agent
        # machine index -> the machines to which that machine says it is connected
        self._reported_peers_by_host = dict[int, tuple[int, ...]]()
        # pair of machines -> for how many seconds they have had no connection
        self._outage_ticks_by_pair = Counter[tuple[int, int]]()
        self.addresses = list(config.agent_addresses)
        self._listener = Listener(
            self._link_settings(AGENT_LINK_ROLE, self._on_link_event), *address, on_refused=lambda reason: None
        )
        self.address = address[0], self._listener.port
        self.addresses[config.host_index] = self.address
        for peer_host in range(config.host_index):
            threading.Thread(target=self._reconnect_loop, args=(peer_host,), daemon=True).start()

    def send(self, host: int, message: AgentHeartbeat | StartWorker | WorkerExited | VariablesShared) -> bool:
        """Sends a message to a machine's agent, without blocking. Returns False if that fails."""
        with suppress(KeyError, LinkEndedError, TimeoutError):
            self._link_by_host[host].send(message, timeout_s=0)
            return True
        return False

    def broadcast_heartbeat(self, heartbeat: ElectionHeartbeat) -> None:
        connected_hosts = tuple(host for host, link in list(self._link_by_host.items()) if link.end_reason is None)
        for host in connected_hosts:
            self.send(host, AgentHeartbeat(heartbeat, tuple(self.addresses), connected_hosts))

    def learn_addresses_from_heartbeat(self, heartbeat: AgentHeartbeat) -> None:
        for host, address in enumerate(heartbeat.addresses[: len(self.addresses)]):
            self.addresses[host] = self.addresses[host] or address

    def find_unresponsive_hosts(self, hosts: Collection[int], silence_s: float) -> list[int]:
        """Returns those of ``hosts`` whose kernels have acknowledged nothing for ``silence_s``."""
        unresponsive = find_unresponsive_addresses(silence_s) if hosts else ()
        return [host for host in hosts if (address := self.addresses[host]) is not None and address[0] in unresponsive]

    def disconnect(self, host: int) -> None:
        """Ends the link to a lost machine. Reconnecting later is faster than waiting for TCP's retransmissions."""
        if (link := self._link_by_host.get(host)) is not None:
            link.abort("the machine is lost")

    def is_linked(self, host: int, peer_host: int) -> bool:
        """False if ``host`` has reported that it has no link to ``peer_host``."""
        return peer_host in self._reported_peers_by_host.get(host, (peer_host,))

    def is_outage_warning_due(self, host: int, peer_host: int) -> bool:
        """Returns True once per outage, when ``host`` has had no link to ``peer_host`` for 30 s. Call every second."""
        is_missing = not self.is_linked(host, peer_host)
        self._outage_ticks_by_pair[host, peer_host] = (
            self._outage_ticks_by_pair[host, peer_host] + 1 if is_missing else 0
        )
        return self._outage_ticks_by_pair[host, peer_host] == _OUTAGE_WARNING_TICKS

    def connect_to_host(self, host: int, role: str, sink: Callable[[LinkEvent], None]) -> Link | None:
        """Connects to a machine's agent. Returns None if its address is unknown or the connection fails."""
        if (address := self.addresses[host]) is not None:
            with suppress(HostError):
                return connect(self._link_settings(role, sink), address, _CONNECT_TIMEOUT_S)
        return None

    def close(self) -> None:
        """Closes all connections. Waits up to _CLOSE_TIMEOUT_S until the other agents have received the last
        messages."""
        links = list(self._link_by_host.values())
        close_threads = [threading.Thread(target=link.close, args=(_CLOSE_TIMEOUT_S,), daemon=True) for link in links]
        for thread in close_threads:
            thread.start()
        deadline_s = time.monotonic() + _CLOSE_TIMEOUT_S
        for thread in close_threads:
            thread.join(max(deadline_s - time.monotonic(), 0.0))

    def _link_settings(self, role: str, sink: Callable[[LinkEvent], None]) -> LinkSettings:
        messages: Any = AgentHeartbeat | StartWorker | WorkerExited | VariablesShared | ReplicationMessage
        local_peer = PeerIdentity(self._config.host_index, role)
        name = self._config.session_id
        return LinkSettings(
            identity=local_peer,
            job_name=name,
            message_types=messages,
            on_event=sink,
            credentials=self._tls_credentials,
            limits=_LINK_LIMITS,
        )

    def _on_link_event(self, event: LinkEvent) -> None:
        peer = event.link.peer
        if not 0 <= peer.rank < len(self.addresses) or peer.rank == self._config.host_index:
            event.link.abort("this run has no such machine")
        elif isinstance(event, PeerConnected | PeerMessage | LinkClosed):
            if isinstance(event, PeerConnected) and peer.role == AGENT_LINK_ROLE:
                self._link_by_host[peer.rank] = event.link
            elif isinstance(event, PeerMessage) and isinstance(event.message, AgentHeartbeat):
                self._reported_peers_by_host[peer.rank] = event.message.connected_hosts
            self._event_callback(event)

    def _reconnect_loop(self, host: int) -> None:
        while True:
            link = self._link_by_host.get(host)
            if link is None or link.end_reason is not None:
                self.connect_to_host(host, AGENT_LINK_ROLE, self._on_link_event)
            time.sleep(_RECONNECT_INTERVAL_S)
