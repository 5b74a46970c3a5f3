"""A session between two processes that survives broken connections: message numbers, acknowledgements, resending.

``network/link.py`` reads and writes the connection. The rules, for each direction:

1. Messages are numbered from 1. A repeated message has the same number and the same bytes.
2. The receiver takes message n once, after n - 1. It drops a repeated message, and acknowledges it again.
3. The sender keeps a message until it is acknowledged. On a new connection it continues after the last message that the
   receiver has.
4. A missing number, or an acknowledgement of a message that was never sent, ends the connection. If the receiver has
   lost messages that it had acknowledged, the session ends.
5. The unacknowledged messages are limited in bytes and number. At the limit the sender waits.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Generic, TypeVar

import msgspec

from paceline.protocol.messages import MAX_NUMBER

T = TypeVar("T")

VERSION = 5  # version of the protocol between hosts


class LinkBroken(Exception):
    """The peer has broken a protocol rule. A new connection may work."""


class InvalidMessage(Exception):
    """The peer has sent an invalid message. Ends the session, since the peer would send the message again."""


class SessionLost(Exception):
    """The peer has lost this session, so it cannot be resumed."""


@dataclass(frozen=True)
class LinkLimits:
    """Time and memory limits of a link. Both ends should have similar limits."""

    heartbeat_s: float = 0.5  # after sending nothing for this long, send a heartbeat
    silence_s: float = 3.0  # after receiving nothing for this long, close the connection
    give_up_s: float = 60.0  # after this long without a connection, end the session
    window_bytes: int = 64 * 2**20  # `send` blocks while more bytes than this are unacknowledged
    window_messages: int = 4096  # `send` waits while more messages than this are unacknowledged


class SendWindow(Generic[T]):
    """The sent messages that are not acknowledged yet. ``T``: the type of an encoded message."""

    def __init__(self, limit_bytes: int, limit_messages: int) -> None:
        self._limit_bytes, self._limit_messages = limit_bytes, limit_messages
        # The unacknowledged (message, size in bytes), oldest first. The first has the number ``acknowledged + 1``.
        self._kept: deque[tuple[T, int]] = deque()
        self._written = 0  # how many of the unacknowledged messages were written to the current connection
        self._ever = 0  # the highest message number written on any connection
        self.acknowledged = 0
        self.kept_bytes = 0

    @property
    def last(self) -> int:
        return self.acknowledged + len(self._kept)

    def has_room(self, size_bytes: int) -> bool:
        """True if a message of this size may be added. A message that is larger than the limit is sent alone."""
        if not self._kept:
            return True
        return self.kept_bytes + size_bytes <= self._limit_bytes and len(self._kept) < self._limit_messages

    def add(self, message: T, size_bytes: int) -> int:
        """Adds a message to send, and returns its number."""
        assert self.has_room(size_bytes), "the window is full"
        self._kept.append((message, size_bytes))
        self.kept_bytes += size_bytes
        return self.last

    def next(self) -> tuple[int, T] | None:
        """Returns the next message to write, with its number, and counts it as written."""
        if self._written == len(self._kept):
            return None
        message, _ = self._kept[self._written]
        self._written += 1
        number = self.acknowledged + self._written
        self._ever = max(self._ever, number)
        return number, message

    @property
    def has_next(self) -> bool:
        return self._written < len(self._kept)

    @property
    def is_next_last(self) -> bool:
        """True if the next message to write is the newest one."""
        return self._written == len(self._kept) - 1

    def acknowledge(self, number: int) -> list[T]:
        """Removes the messages up to ``number`` and returns them. Raises LinkBroken."""
        if number > self._ever:
            raise LinkBroken(f"the peer acknowledges message {number}; the last one written is {self._ever}")
        freed: list[T] = []
        while self.acknowledged < number:
            message, size_bytes = self._kept.popleft()
            self.kept_bytes -= size_bytes
            self.acknowledged += 1
            self._written = max(self._written - 1, 0)
            freed.append(message)
        return freed

    def resume(self, received: int) -> list[T]:
        """Continues on a new connection. ``received``: number of the last message that the peer has. Returns the
        messages that are acknowledged now. Raises SessionLost."""
        if received < self.acknowledged:
            raise SessionLost(f"the peer has messages up to {received}, and had acknowledged {self.acknowledged}")
        if received > self._ever:
            raise SessionLost(f"the peer has messages up to {received}; the last one written is {self._ever}")
        self._written = 0
        return self.acknowledge(received)


class Incoming:
    """Counts the messages that were received, and those that were acknowledged to the peer."""

    def __init__(self) -> None:
        self.received = 0
        self._told = 0  # number of the last message that was acknowledged to the peer
        self._owed_bytes = 0

    def is_new(self, number: int) -> bool:
        """False for a message that was received before. Raises LinkBroken if an earlier message is missing."""
        if number > self.received + 1:
            raise LinkBroken(f"message {number} came after message {self.received}")
        return number == self.received + 1

    def receive(self, number: int, size_bytes: int) -> None:
        assert number == self.received + 1
        self.received = number
        self._owed_bytes += size_bytes

    def repeated(self) -> None:
        """Records that a duplicate message has arrived. It must be acknowledged again: the first acknowledgement may be
        lost."""
        self._told = min(self._told, self.received - 1)

    def owes_much(self, limit_bytes: int, limit_messages: int) -> bool:
        """True if the unacknowledged bytes or messages have reached a limit, so an acknowledgement must be sent now."""
        return self._owed_bytes >= limit_bytes or self.received - self._told >= limit_messages

    def acknowledge(self) -> int:
        """Returns the number of the last received message, and counts this message as acknowledged."""
        self._told = self.received
        self._owed_bytes = 0
        return self.received

    def resume(self) -> None:
        """Records that received messages must be acknowledged again after a reconnect: earlier acknowledgements may be
        lost."""
        self._told, self._owed_bytes = -1, 0


class Heartbeat:
    """Decides when to send a heartbeat, and when a peer has been silent for too long."""

    def __init__(self, patience: LinkLimits, now_s: float) -> None:
        self._patience = patience
        self._said_s = self._heard_s = now_s

    def said(self, now_s: float) -> None:
        self._said_s = now_s

    def heard(self, now_s: float) -> None:
        self._heard_s = now_s

    def due_in_s(self, now_s: float) -> float:
        """Returns the time until the next heartbeat must be sent; 0 or less means now."""
        return self._said_s + self._patience.heartbeat_s - now_s

    def silent_s(self, now_s: float) -> float | None:
        """Returns how long the peer has been silent if that is too long, else None."""
        silent_s = now_s - self._heard_s
        return silent_s if silent_s >= self._patience.silence_s else None


def retry_in_s(attempt: int, fraction: float) -> float:
    """Returns the delay before an attempt to connect: 0 at first, later up to 2 s. ``fraction``: random, in [0, 1)."""
    longest_s = min(0.05 * 2.0 ** min(attempt - 2, 10), 2.0)
    return 0.0 if attempt <= 1 else longest_s * (0.5 + fraction / 2)


# --- the handshake on a new connection; ``network/handshake.py`` has its byte format ---


class Peer(msgspec.Struct, frozen=True):
    rank: int
    role: str
    incarnation: int = 0  # how many earlier processes have had this role and rank

    def __str__(self) -> str:
        again = f" (restart {self.incarnation})" if self.incarnation else ""
        return f"{self.role} {self.rank}{again}"


class Hello(msgspec.Struct, frozen=True, tag_field="t", tag=1, array_like=True):
    """Opens one of the two TCP connections of a session. Answer: Welcome or Refused."""

    job: str
    peer: Peer
    session: bytes  # a random ID of the session, which stays the same across reconnections
    attempt: int  # counts the attempts to connect; each opens both TCP connections
    lane: int  # 0 if the connecting side writes to this TCP connection, 1 if it reads from it
    received: int  # sequence number of the last message that the connecting side has received
    resumes: bool  # False for a new session


class Welcome(msgspec.Struct, frozen=True, tag_field="t", tag=2, array_like=True):
    peer: Peer
    received: int  # sequence number of the last message that the listening side has received


class Refused(msgspec.Struct, frozen=True, tag_field="t", tag=3, array_like=True):
    """The listening side refuses the connection, and would refuse it again."""

    reason: str


Handshake = Hello | Welcome | Refused
SESSION_BYTES = 16
_MAX_NAME = 64


def validate_hello(hello: Hello) -> str | None:
    """Returns what is invalid in ``hello``, or None."""
    if len(hello.session) != SESSION_BYTES:
        return f"a session has {len(hello.session)} bytes; it must have {SESSION_BYTES}"
    if hello.lane not in (0, 1):
        return f"lane {hello.lane}; it must be 0 or 1"
    numbers = (hello.attempt, hello.received, hello.peer.rank, hello.peer.incarnation)
    if any(not 0 <= number < MAX_NUMBER for number in numbers):
        return f"a number that is out of range, one of {numbers}"
    if not 0 < len(hello.peer.role) <= _MAX_NAME or not hello.peer.role.isidentifier():
        return "a role that is no word"
    return None


@dataclass(frozen=True)
class KnownSession:
    """An existing session with a peer of the same rank and role."""

    session: bytes
    peer: Peer


def admit(hello: Hello, job: str, known: KnownSession | None) -> str | None:
    """Returns why this peer is refused, or None. ``known``: the peer's earlier session, which a new one replaces."""
    if hello.job != job:
        return f"the peer belongs to job {hello.job[:_MAX_NAME]!r}, this process to job {job!r}"
    if known is not None and hello.peer.incarnation < known.peer.incarnation:
        return f"{hello.peer} has been replaced by {known.peer}"
    if hello.resumes and (known is None or known.session != hello.session):
        return "the session is unknown here: this process was restarted, or has closed the session"
    return None
