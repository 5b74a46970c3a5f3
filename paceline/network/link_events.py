"""The settings of a process's connections to other hosts (*links*), and the events that these links report."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeAlias

from paceline.errors import ConfigError
from paceline.network.tls import Credentials
from paceline.protocol.hosts.link_session import LinkLimits, Peer

if TYPE_CHECKING:
    from paceline.network.link import Link


class LinkEnded(Exception):
    """Raised when sending over a link that has ended. The message has the reason."""


@dataclass(frozen=True)
class PeerConnected:
    """The first event of a link: the peer is connected."""

    link: Link


@dataclass(slots=True)
class Received:
    """Event: a message has arrived. ``payload``: the message's binary data, such as a tensor's values."""

    link: Link
    message: Any
    payload: memoryview | None


@dataclass(frozen=True)
class Disconnected:
    """Event: the connection is broken, and the link tries to restore it. Unacknowledged messages are sent again."""

    link: Link
    reason: str


@dataclass(frozen=True)
class Reconnected:
    link: Link


@dataclass(frozen=True)
class LinkClosed:
    """The last event of a link. One side has closed the link, or the peer was lost or replaced by a new process."""

    link: Link
    reason: str


Event = PeerConnected | Received | Disconnected | Reconnected | LinkClosed
# Type of a callback: (link, message, payload size in bytes) -> buffer to receive the payload, or None to refuse it.
PlacePayload: TypeAlias = Callable[["Link", Any, int], memoryview | None]


@dataclass(frozen=True, kw_only=True)
class LinkSettings:
    """A process's settings for all its links.

    ``messages``: a union of the message types. ``sink(event)`` handles an event. ``place(link, message, size_bytes)``
    returns memory for the message's payload, or None if the message is invalid. ``place`` may be called again for the
    same message after a broken connection. The link's reading thread calls both functions, so neither may wait for the
    network. If one of them raises InvalidMessage, the session ends.

    Raises ConfigError without credentials, unless ``insecure`` is set.
    """

    me: Peer
    job: str
    messages: Any
    sink: Callable[[Event], None]
    place: PlacePayload = lambda link, message, size_bytes: None
    credentials: Credentials | None = None
    insecure: bool = False
    patience: LinkLimits = field(default_factory=LinkLimits)
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        if self.credentials is None and not self.insecure:
            raise ConfigError(
                "connections between machines need a job key",
                why="without a key, anyone who reaches the port could read and change the training",
                fix="create a key file with `paceline key job.key`, copy it to every machine, and set there "
                "PACELINE_JOB_KEY_FILE=job.key; or use --insecure on a network that you trust",
            )
        assert self.credentials is None or not self.insecure, "insecure, but with credentials"
