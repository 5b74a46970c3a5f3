"""What ``paceline join`` asks the first machine of an open run. Each request gets one answer.

with the invitation's key:  GetOffer --> RunOffer,  AcceptInvitation --> MachineKey
with the machine's key:     GetOffer --> RunOffer,  GetTicket --> TicketIssued
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from paceline import __version__
from paceline.paces import MAX_WORKERS
from paceline.protocol.hosts.link_session import LinkLimits, PeerIdentity
from paceline.starters.agent.agent_requests import JoinTicket

JOIN_JOB_NAME = f"paceline {__version__}"
JOIN_LINK_LIMITS = LinkLimits(heartbeat_interval_s=1.0, silence_timeout_s=5.0, reconnect_timeout_s=1.0)


def identify_key(fingerprint: str) -> PeerIdentity:
    """A listener keeps one link for each identity, and so for each key."""
    return PeerIdentity(0, f"key_{fingerprint}")


class GetOffer(msgspec.Struct, frozen=True, tag=1):
    pass


class RunOffer(msgspec.Struct, frozen=True, tag=2):
    """What a machine would run and receive. ``files``: lines for the user."""

    host_name: str
    run_name: str
    command: str
    requirement_by_module: dict[str, str]  # for pip
    files: tuple[str, ...]
    variables: tuple[str, ...]


class AcceptInvitation(msgspec.Struct, frozen=True, tag=3):
    host_name: str


class MachineKey(msgspec.Struct, frozen=True, tag=4):
    secret: bytes


class GetTicket(msgspec.Struct, frozen=True, tag=5):
    num_workers: Annotated[int, msgspec.Meta(ge=1, le=MAX_WORKERS)]


class TicketIssued(msgspec.Struct, frozen=True, tag=6):
    ticket: JoinTicket


class JoinRefused(msgspec.Struct, frozen=True, tag=7):
    reason: str
    is_final: bool = True


JoinRequest = GetOffer | AcceptInvitation | GetTicket
JoinAnswer = RunOffer | MachineKey | TicketIssued | JoinRefused
