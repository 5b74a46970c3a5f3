"""Asks the first machine of an open run to let this one in (``join_messages.py``)."""

from __future__ import annotations

import platform
from contextlib import closing, suppress
from pathlib import Path
from queue import Empty, SimpleQueue

from paceline.core.process.machine_directories import find_writable_cache
from paceline.errors import ConfigError, HostError
from paceline.network.connect import try_connect
from paceline.network.job_key import JobKey, create_job_key_file, read_job_key
from paceline.network.link import LinkClosed, LinkEndedError, LinkEvent, LinkSettings, PeerMessage
from paceline.network.shared_port import JOIN_LISTENER, join_host_and_port, use_shared_port
from paceline.network.tls import TlsCredentials
from paceline.protocol.hosts.invitations import Invitation
from paceline.starters.agent.agent_requests import JoinTicket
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
    RunOffer,
    TicketIssued,
    identify_key,
)
from paceline.system.default_route import find_permission_fix

_TIMEOUT_S = 6.0  # to connect, and again for the answer


class RunUnavailableError(HostError):
    """Raised if the run does not answer or has no room, which may change."""


class JoinClient:
    """Uses the key that this invitation has bought on this machine, if there is one. Methods raise RunUnavailableError,
    or ConfigError if the run refuses."""

    def __init__(self, invitation: Invitation) -> None:
        self._invitation = invitation
        self._key = JobKey(invitation.secret)
        self._key_path = Path(find_writable_cache(), ".keys", self._key.fingerprint)
        self._has_machine_key = self._key_path.exists()
        if self._has_machine_key:
            self._key = read_job_key(self._key_path)

    @property
    def address(self) -> str:
        return join_host_and_port(self._invitation.host, self._invitation.port)

    def get_offer(self) -> RunOffer:
        return self._request(GetOffer(), RunOffer)

    def accept_invitation(self) -> None:
        if self._has_machine_key:
            return
        try:
            self._key_path.parent.mkdir(0o700, parents=True, exist_ok=True)
        except OSError as error:
            fix = "set XDG_CACHE_HOME to a directory that you can write to"
            raise ConfigError(f"cannot create {self._key_path.parent}: {error.strerror}", fix=fix) from None
        secret = self._request(AcceptInvitation(platform.node()), MachineKey).secret
        self._key = create_job_key_file(self._key_path, secret)
        self._has_machine_key = True

    def get_ticket(self, num_workers: int) -> JoinTicket:
        return self._request(GetTicket(num_workers), TicketIssued).ticket

    def delete_machine_key(self) -> None:
        self._key_path.unlink(missing_ok=True)

    def _request[Answer](self, request: JoinRequest, answer_type: type[Answer]) -> Answer:
        answer = self._exchange(request)
        if isinstance(answer, JoinRefused):
            raise (ConfigError if answer.is_final else RunUnavailableError)(answer.reason)
        if not isinstance(answer, answer_type):
            raise ConfigError(f"the run at {self.address} answers with {type(answer).__name__}")
        return answer

    def _exchange(self, request: JoinRequest) -> object:
        events = SimpleQueue[LinkEvent]()
        settings = LinkSettings(
            identity=identify_key(self._key.fingerprint),
            job_name=JOIN_JOB_NAME,
            message_types=JoinAnswer,
            on_event=events.put,
            credentials=TlsCredentials.for_pinning_client(self._key, self._invitation.inviter_key_hash),
            limits=JOIN_LINK_LIMITS,
        )
        with use_shared_port("-", self._invitation.port, "join"):
            try:
                link = try_connect(settings, (self.address, JOIN_LISTENER), _TIMEOUT_S)
            except TimeoutError as error:
                fix = (
                    f"check that the run is active, and that this machine can reach its port {self._invitation.port}"
                    "; if the address is the wrong one, resume the run with --interface NAME or --advertise HOST:PORT"
                )
                if permission_fix := find_permission_fix(str(error)):
                    fix = f"{permission_fix}. Otherwise, {fix}"
                raise RunUnavailableError(f"no open run answers at {self.address}: {error}", fix=fix) from None
            if not link.has_ever_connected:
                reason = "the run does not know this invitation" if link.has_wrong_job_key else link.end_reason
                raise ConfigError(f"cannot join the run at {self.address}: {reason}")
            with closing(link), suppress(LinkEndedError, Empty):
                link.send(request)
                while not isinstance(event := events.get(timeout=_TIMEOUT_S), LinkClosed):
                    if isinstance(event, PeerMessage):
                        return event.message
        raise RunUnavailableError(f"the run at {self.address} has stopped answering", fix="try again")
