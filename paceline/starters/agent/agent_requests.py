"""Requests to an agent from processes that are no members: a new agent asks for its settings, ``paceline scale`` for
other machines, and ``paceline join`` to leave. All need the job key."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from queue import SimpleQueue

import msgspec

from paceline.core.process.process_config import decode_job
from paceline.errors import HostError
from paceline.network.connect import connect
from paceline.network.job_key import JobKey
from paceline.network.link import Link, LinkClosed, LinkEndedError, LinkEvent, LinkSettings, PeerMessage
from paceline.network.shared_port import use_shared_port
from paceline.network.tls import TlsCredentials
from paceline.protocol.hosts.cluster_membership import RemoveMember, SetWorkers
from paceline.protocol.hosts.link_session import LinkLimits, PeerIdentity
from paceline.protocol.hosts.member_table import Address, Member, MemberTable
from paceline.protocol.messages import NonNegativeInt
from paceline.starters.agent.agent_config import AgentConfig
from paceline.starters.coordinator_address import local_address_for_peer

REQUEST_LINK_ROLE = "request"
# The silence timeout exceeds UNRESPONSIVE_TIMEOUT_TICKS, since only an open connection shows whether the peer's kernel
# responds.
AGENT_LINK_LIMITS = LinkLimits(
    heartbeat_interval_s=1.0, silence_timeout_s=10.0, reconnect_timeout_s=10.0, max_unacked_bytes=8 * 2**20
)
_TIMEOUT_S = 30.0
_CHUNK_BYTES = 1 << 20


class JoinTicket(msgspec.Struct, frozen=True, tag="ticket"):
    """All that a new agent knows: it fetches the rest from the agent at ``address``."""

    session_id: str
    job_key_hex: str
    address: Address
    shared_port: int
    member_id: int
    python_command: tuple[str, ...] = ()  # with which the agent was started
    invited_member: Member | None = None  # the table lacks it until its agent reports


class GetConfig(msgspec.Struct, frozen=True, tag=55):
    member_id: NonNegativeInt
    invited_member: Member | None = None


class ConfigChunk(msgspec.Struct, frozen=True, tag=56):
    data: bytes  # empty after the last one


def issue_ticket(config: AgentConfig, table: MemberTable, member_id: int) -> JoinTicket:
    assert table.leader.address is not None
    port = decode_job(config.encoded_job).port
    return JoinTicket(config.session_id, config.job_key_hex, table.leader.address, port, member_id)


def fetch_config(ticket: JoinTicket) -> AgentConfig:
    """Raises HostError, OSError."""
    chunks = list[bytes]()
    with _connect(ticket) as (link, events), suppress(LinkEndedError):
        link.send(GetConfig(ticket.member_id, ticket.invited_member))
        while not isinstance(event := events.get(), LinkClosed):
            if isinstance(event, PeerMessage) and event.message.data:
                chunks.append(event.message.data)
            elif isinstance(event, PeerMessage) and chunks:
                return msgspec.msgpack.decode(b"".join(chunks), type=AgentConfig)
            elif isinstance(event, PeerMessage):
                raise HostError("the run has removed this machine")
    raise HostError("the run has not sent its settings", why=link.end_reason or "")


def send_config(link: Link, config: AgentConfig | None) -> None:
    """Answers ``GetConfig``, and blocks meanwhile. None refuses."""
    data = b"" if config is None else msgspec.msgpack.encode(config)
    with suppress(LinkEndedError):
        for start in (*range(0, len(data), _CHUNK_BYTES), len(data)):
            link.send(ConfigChunk(data[start : start + _CHUNK_BYTES]))


def request_change(config: AgentConfig, request: SetWorkers | RemoveMember) -> None:
    """Sends the request to the leader, from a member's machine. Raises HostError."""
    ticket = issue_ticket(config, config.table, config.member.id)
    is_local = config.table.leader.id == config.member.id
    ticket = msgspec.structs.replace(ticket, address=(config.listen_host, ticket.address[1])) if is_local else ticket
    try:
        with _connect(ticket) as (link, _):
            link.send(request)
            link.flush(_TIMEOUT_S)
    except (OSError, LinkEndedError) as error:
        raise HostError(f"{config.table.leader.name}, which coordinates the run, does not answer: {error}") from None


@contextmanager
def _connect(ticket: JoinTicket) -> Iterator[tuple[Link, SimpleQueue[LinkEvent]]]:
    events = SimpleQueue[LinkEvent]()
    settings = LinkSettings(
        identity=PeerIdentity(secrets.randbits(60), REQUEST_LINK_ROLE),  # a listener keeps one link for each identity
        job_name=ticket.session_id,
        message_types=ConfigChunk,
        on_event=events.put,
        credentials=TlsCredentials.issue(JobKey(bytes.fromhex(ticket.job_key_hex))),
        limits=AGENT_LINK_LIMITS,
    )
    with (
        use_shared_port(local_address_for_peer(ticket.address[0]), ticket.shared_port, ticket.session_id),
        closing(connect(settings, ticket.address, _TIMEOUT_S)) as link,
    ):
        yield link, events
