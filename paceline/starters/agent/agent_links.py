"""Connects a machine's agent with the agents of all other machines.

Either end may make a link, since one may be behind NAT or a firewall. So while the first machine coordinates, only that
machine needs an open port. The links always use TLS, even with ``--insecure``, since their messages can start programs.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from typing import Any

from paceline.core.process.process_config import decode_job
from paceline.errors import HostError
from paceline.network.advertised_address import detect_local_address
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.network.link import Link, LinkClosed, LinkEndedError, LinkEvent, LinkSettings, PeerConnected, PeerMessage
from paceline.network.listener import Listener
from paceline.network.port_acceptor import serve_shared_port
from paceline.network.tls import TlsCredentials
from paceline.protocol.hosts.cluster_membership import AgentHeartbeat, RemoveMember, SetWorkers
from paceline.protocol.hosts.link_session import PeerIdentity
from paceline.protocol.hosts.member_table import Address
from paceline.starters.agent.agent_config import AgentConfig
from paceline.starters.agent.agent_messages import StartWorker, VariablesShared, WorkerExited
from paceline.starters.agent.agent_requests import AGENT_LINK_LIMITS, GetConfig
from paceline.starters.coordinator_address import is_local_address, local_address_for_peer
from paceline.starters.copies.run_transfer import ReplicationMessage
from paceline.system.tcp_silence import find_unresponsive_addresses, is_connection_unresponsive

# Kinds of connection. Files use a separate connection, so that they do not delay heartbeats.
AGENT_LINK_ROLE = "hand"
REPLICATION_LINK_ROLE = "copies"
_CONNECT_TIMEOUT_S = 10.0
_RECONNECT_INTERVAL_S = 0.2
_CLOSE_TIMEOUT_S = 2.0

AgentMessage = AgentHeartbeat | StartWorker | WorkerExited | VariablesShared


def choose_listen_host(config: AgentConfig) -> str:
    """Returns the address at which this machine has listened so far, if it still has it; else the one that leads to
    the other machines. Raises OSError without a route."""
    if config.listen_host and is_local_address(config.listen_host):
        return config.listen_host
    members = (config.table.leader, *config.table.members)
    peers = [member.address[0] for member in members if member.address and member.id != config.member.id]
    if not peers:
        raise OSError(f"this machine no longer has the address {config.listen_host}")
    host = local_address_for_peer(peers[0])
    is_tunnel = ip_address(host).is_loopback and decode_job(config.encoded_job).advertise
    return detect_local_address(None).address if is_tunnel else host


class AgentLinks:
    """Listens at ``listen_host``. ``sink`` gets the events of all links, in their threads. Raises HostError."""

    def __init__(self, config: AgentConfig, listen_host: str, sink: Callable[[LinkEvent], None]) -> None:
        self._local_id = config.member.id
        self._session_id = config.session_id
        self._event_callback = sink
        self._tls_credentials = TlsCredentials.issue(JobKey(bytes.fromhex(config.job_key_hex)))
        self._link_by_host = dict[int, Link]()  # the newest one
        self.seen_address_by_host = dict[int, str]()  # the other end of that link, which may be a router
        self._address_by_target: Mapping[int, Address] = {}
        self._tested_hosts: Collection[int] = ()
        self._dialed_hosts = set[int]()
        self.can_connect_to = dict[int, bool]()
        self._is_closed = False
        earlier_host, earlier_port = config.member.address or (listen_host, 0)
        forwarded = earlier_host if config.listen_host not in ("", earlier_host) else ""
        settings = self._link_settings(AGENT_LINK_ROLE, self._on_link_event)
        with ExitStack() as self._opened:
            port = decode_job(config.encoded_job).port
            self._opened.enter_context(serve_shared_port(listen_host, port, config.session_id, forwarded))
            try:  # at the earlier port, machines that know no newer address find this one
                listener = Listener(settings, listen_host, earlier_port, on_refused=lambda reason: None)
            except HostError:
                listener = Listener(settings, listen_host, on_refused=lambda reason: None)
            self._opened.callback(listener.close)
            self._opened = self._opened.pop_all()
        self.address = listener.host, listener.port

    def keep_linked(self, address_by_host: Mapping[int, Address], tested_hosts: Collection[int]) -> None:
        """Connects to each of these machines while it has no link, and to ``tested_hosts`` even if they have one."""
        self._address_by_target = address_by_host
        self._tested_hosts = tested_hosts
        for host in address_by_host.keys() - self._dialed_hosts:
            self._dialed_hosts.add(host)
            threading.Thread(target=self._keep_connecting, args=(host,), daemon=True).start()

    def _keep_connecting(self, host: int) -> None:
        own_link: Link | None = None
        while not self._is_closed:
            link = own_link if host in self._tested_hosts else self._link_by_host.get(host)
            if (address := self._address_by_target.get(host)) and (link is None or link.end_reason is not None):
                own_link = self.connect(address, AGENT_LINK_ROLE, self._on_link_event)
                if own_link is not None or (
                    host in self._tested_hosts and address == self._address_by_target.get(host)
                ):
                    self.can_connect_to[host] = own_link is not None
            time.sleep(_RECONNECT_INTERVAL_S)

    def connect(self, address: Address, role: str, sink: Callable[[LinkEvent], None]) -> Link | None:
        with suppress(HostError):
            return connect(self._link_settings(role, sink), address, _CONNECT_TIMEOUT_S)
        return None

    @property
    def linked_hosts(self) -> list[int]:
        return [host for host, link in list(self._link_by_host.items()) if link.end_reason is None]

    def send(self, host: int, message: AgentMessage) -> bool:
        """Sends a message to a machine's agent, without blocking. Returns False if that fails."""
        with suppress(KeyError, LinkEndedError, TimeoutError):
            self._link_by_host[host].send(message, timeout_s=0)
            return True
        return False

    def find_unresponsive_hosts(self, hosts: Collection[int], silence_s: float) -> list[int]:
        """Returns those of ``hosts`` whose kernels have acknowledged nothing for ``silence_s``. If several are behind
        one router, only the agent's own link can tell them apart."""
        unresponsive = find_unresponsive_addresses(silence_s) if hosts else ()
        num_hosts_by_address = Counter(map(self.seen_address_by_host.get, self.linked_hosts))

        def is_unresponsive(host: int) -> bool:
            address = self.seen_address_by_host.get(host)
            sock = self._link_by_host[host].send_socket if address and num_hosts_by_address[address] > 1 else None
            return address in unresponsive or (sock is not None and is_connection_unresponsive(sock, silence_s))

        return [*filter(is_unresponsive, hosts)]

    def disconnect(self, host: int) -> None:
        """Ends the link to a lost machine. Reconnecting later is faster than waiting for TCP's retransmissions."""
        if (link := self._link_by_host.get(host)) is not None:
            link.abort("the machine is lost")

    def close(self, timeout_s: float = _CLOSE_TIMEOUT_S) -> None:
        """Waits up to ``timeout_s`` until the other agents have received the last messages."""
        self._is_closed = True
        links = list(self._link_by_host.values())
        close_threads = [threading.Thread(target=link.close, args=(timeout_s,), daemon=True) for link in links]
        for thread in close_threads:
            thread.start()
        deadline_s = time.monotonic() + timeout_s
        for thread in close_threads:
            thread.join(max(deadline_s - time.monotonic(), 0.0))

    def stop_listening(self) -> None:
        self._opened.close()

    def _link_settings(self, role: str, sink: Callable[[LinkEvent], None]) -> LinkSettings:
        messages: Any = AgentMessage | ReplicationMessage | GetConfig | SetWorkers | RemoveMember
        return LinkSettings(
            identity=PeerIdentity(self._local_id, role),
            job_name=self._session_id,
            message_types=messages,
            on_event=sink,
            credentials=self._tls_credentials,
            limits=AGENT_LINK_LIMITS,
        )

    def _on_link_event(self, event: LinkEvent) -> None:
        link = event.link
        if link.peer.rank == self._local_id or (self._is_closed and isinstance(event, PeerConnected)):
            link.abort("this is not the machine that was meant")
        elif isinstance(event, PeerConnected | PeerMessage | LinkClosed):
            if isinstance(event, PeerConnected) and link.peer.role == AGENT_LINK_ROLE:
                self._link_by_host[link.peer.rank] = link
                with suppress(OSError):
                    if (sock := link.send_socket) is not None:
                        self.seen_address_by_host[link.peer.rank] = sock.getpeername()[0]
            self._event_callback(event)
