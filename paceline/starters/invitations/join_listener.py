"""Answers ``paceline join`` on the first machine of an open run (``join_messages.py``).

A peer without a key ends in the TLS handshake, and one with an expired, used or revoked key in paceline's handshake
after it. So only valid keys get a link, one each.
"""

from __future__ import annotations

import secrets
import ssl
import time
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from paceline.errors import HostError
from paceline.network.job_key import KEY_BYTES, JobKey
from paceline.network.link import LinkEndedError, LinkEvent, LinkSettings, PeerMessage
from paceline.network.listener import Listener
from paceline.network.shared_port import JOIN_LISTENER
from paceline.network.tls import TlsCredentials
from paceline.protocol.hosts.invitations import IssuedInvitation, choose_machine_name
from paceline.protocol.hosts.link_session import Hello, PeerIdentity
from paceline.protocol.hosts.member_table import Member, MemberState
from paceline.starters.agent.agent_config import AgentConfig, has_embedding_servers
from paceline.starters.agent.agent_requests import issue_ticket
from paceline.starters.invitations.invitation_file import InvitationFile, RunInvitations, describe_key
from paceline.starters.invitations.join_messages import (
    JOIN_JOB_NAME,
    JOIN_LINK_LIMITS,
    AcceptInvitation,
    GetOffer,
    GetTicket,
    JoinAnswer,
    JoinRefused,
    JoinRequest,
    MachineKey,
    TicketIssued,
    identify_key,
)

EMBEDDINGS_REASON = "no machine can join this run, since it has a paceline.Embedding"
_MEMBER_ID_BITS = 40


class JoinListener:
    """Listens behind the shared port. ``get_config`` returns the settings of this machine's agent, with its newest
    table. Raises HostError."""

    def __init__(self, get_config: Callable[[], AgentConfig]) -> None:
        self._get_config = get_config
        self._file = InvitationFile(get_config().run_directory)
        self._credentials = TlsCredentials.for_pinned_server(JobKey(self._file.read().inviter_secret))
        self._trusted_fingerprints = set[str]()
        settings = LinkSettings(
            identity=PeerIdentity(0, "inviter"),
            job_name=JOIN_JOB_NAME,
            message_types=JoinRequest,
            on_event=self._on_event,
            credentials=self._credentials,
            limits=JOIN_LINK_LIMITS,
        )
        self._listener = Listener(settings, port=JOIN_LISTENER, on_refused=lambda reason: None, authorizer=self)

    def close(self) -> None:
        self._listener.close()

    def update_trusted_keys(self, context: ssl.SSLContext) -> None:
        with suppress(HostError):
            for authority in (each for record in self._file.read().issued for each in record.authorities):
                if authority.fingerprint not in self._trusted_fingerprints:
                    self._trusted_fingerprints.add(authority.fingerprint)
                    context.load_verify_locations(cadata=authority.certificate)

    def find_refusal(self, hello: Hello, fingerprint: str) -> str | None:
        if hello.job_name != JOIN_JOB_NAME:
            return f"the run has {JOIN_JOB_NAME}, and this machine has another version"
        try:
            found = _find_key(self._file.read(), hello.peer)
        except HostError:
            return "the run cannot read its list of invitations"
        if found is None or found[1] != fingerprint:
            return "the run does not know this invitation"
        return found[0].find_refusal(fingerprint, time.time()) or None

    def _on_event(self, event: LinkEvent) -> None:
        if not isinstance(event, PeerMessage):
            return
        try:
            with self._file.edit() as invitations:
                answer = self._answer(invitations, event.link.peer, event.message)
            event.link.send(answer, timeout_s=0)
        except (HostError, LinkEndedError, TimeoutError) as error:
            event.link.abort(str(error))

    def _answer(self, invitations: RunInvitations, peer: PeerIdentity, request: JoinRequest) -> JoinAnswer:
        config = self._get_config()
        if (found := _find_key(invitations, peer)) is None:
            return JoinRefused("the run does not know this invitation")
        record, fingerprint = found
        if reason := record.find_refusal(fingerprint, time.time()):  # the key was valid when the link began
            return JoinRefused(reason)
        if has_embedding_servers(config.run_directory):
            return JoinRefused(EMBEDDINGS_REASON)
        match request:
            case GetOffer():
                return invitations.offer
            case AcceptInvitation(host_name) if record.machine_authority is None:
                taken = [each.name for each in config.table.members] + [
                    each.machine_name for each in invitations.issued
                ]
                secret = secrets.token_bytes(KEY_BYTES)
                name = choose_machine_name(host_name, taken)
                invitations.update(replace(record, machine_name=name, machine_authority=describe_key(JobKey(secret))))
                return MachineKey(secret)
            case GetTicket(num_workers) if record.machine_authority is not None:
                invitations.update(replace(record, last_session_id=config.session_id))
                return _admit(config, record, num_workers)
        return JoinRefused("this key does not allow that request")


def _find_key(invitations: RunInvitations, peer: PeerIdentity) -> tuple[IssuedInvitation, str] | None:
    keys = ((record, authority.fingerprint) for record in invitations.issued for authority in record.authorities)
    return next((key for key in keys if identify_key(key[1]) == peer), None)


def _admit(config: AgentConfig, record: IssuedInvitation, num_workers: int) -> TicketIssued | JoinRefused:
    """A machine that returns is the same member, unless it has left."""
    table = config.table
    member = next((each for each in table.members if each.invitation_id == record.id and each.is_staying), None)
    if member is None:
        if not table.has_fixed_ranks and len(table.member_by_rank) + num_workers > table.rank_limit:
            return JoinRefused(f"the run has room for only {table.rank_limit} workers (--max-workers)", is_final=False)
        member_id = secrets.randbits(_MEMBER_ID_BITS) | 1 << _MEMBER_ID_BITS
        member = Member(member_id, record.machine_name, num_workers, state=MemberState.JOINING, invitation_id=record.id)
    return TicketIssued(replace(issue_ticket(config, table, member.id), invited_member=member))
