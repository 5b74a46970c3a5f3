"""A session between two processes that survives broken connections: message numbers, acknowledgements, resending.

``network/link.py`` reads and writes the connection. The rules, for each direction:

1. Messages are numbered from 1. A repeated message has the same number and the same bytes.
2. The receiver delivers message n exactly once, after message n - 1. It drops a repeated message, and acknowledges it
   again.
3. The sender keeps a message until it is acknowledged. On a new connection it continues after the last message that the
   receiver has.
4. A missing number, or an acknowledgement of a message that was never sent, ends the connection. If the receiver has
   lost messages that it had acknowledged, the session ends.
5. The unacknowledged messages are limited in bytes and number. At the limit the sender waits, unless its own
   protocol limits what it sends.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

import msgspec

from paceline.protocol.messages import MAX_WIRE_INT

VERSION = 7  # version of the protocol between hosts


class LinkProtocolError(Exception):
    """The peer has broken a protocol rule. A new connection may work."""


class InvalidMessageError(Exception):
    """The peer has sent an invalid message. Ends the session, since the peer would send the message again."""


class SessionLostError(Exception):
    """The peer has lost this session, so it cannot be resumed."""


@dataclass(frozen=True)
class LinkLimits:
    """Time and memory limits of a link. Both ends should have similar limits."""

    heartbeat_interval_s: float = 0.5  # after sending nothing for this long, send a heartbeat
    silence_timeout_s: float = 3.0  # after receiving nothing for this long, close the connection
    reconnect_timeout_s: float = 60.0  # after this long without a connection, end the session
    max_unacked_bytes: int = 64 * 2**20  # `send` blocks while more bytes than this are unacknowledged
    max_unacked_messages: int = 4096  # `send` waits while more messages than this are unacknowledged


class SendWindow[T]:
    """The sent messages that are not acknowledged yet. ``T``: the type of an encoded message."""

    def __init__(self, max_bytes: int, max_messages: int) -> None:
        self._max_bytes = max_bytes
        self._max_messages = max_messages
        # (message, size in bytes) for each unacknowledged message, oldest first. The first is number ``acked_seq + 1``.
        self._unacked_messages: deque[tuple[T, int]] = deque()
        self._num_unacked_written = 0  # how many of the unacknowledged messages were written to the current connection
        self._max_written_seq = 0  # the highest message number written on any connection
        self.acked_seq = 0
        self.unacked_bytes = 0

    @property
    def last_seq(self) -> int:
        return self.acked_seq + len(self._unacked_messages)

    def has_capacity(self, size_bytes: int) -> bool:
        """True if a message of this size may be added. A message that is larger than the limit is sent alone."""
        if not self._unacked_messages:
            return True
        return self.unacked_bytes + size_bytes <= self._max_bytes and len(self._unacked_messages) < self._max_messages

    def add(self, message: T, size_bytes: int) -> int:
        self._unacked_messages.append((message, size_bytes))
        self.unacked_bytes += size_bytes
        return self.last_seq

    def take_next_to_write(self) -> tuple[int, T] | None:
        """Returns the next message to write, with its number, and counts it as written."""
        if self._num_unacked_written == len(self._unacked_messages):
            return None
        message, _ = self._unacked_messages[self._num_unacked_written]
        self._num_unacked_written += 1
        seq = self.acked_seq + self._num_unacked_written
        self._max_written_seq = max(self._max_written_seq, seq)
        return seq, message

    @property
    def has_unwritten(self) -> bool:
        return self._num_unacked_written < len(self._unacked_messages)

    @property
    def has_one_unwritten(self) -> bool:
        return self._num_unacked_written == len(self._unacked_messages) - 1

    def acknowledge(self, seq: int) -> list[T]:
        """Removes the messages up to ``seq`` and returns them. Raises LinkProtocolError."""
        if seq > self._max_written_seq:
            raise LinkProtocolError(
                f"the peer acknowledges message {seq}; the last one written is {self._max_written_seq}"
            )
        freed: list[T] = []
        while self.acked_seq < seq:
            message, size_bytes = self._unacked_messages.popleft()
            self.unacked_bytes -= size_bytes
            self.acked_seq += 1
            self._num_unacked_written = max(self._num_unacked_written - 1, 0)
            freed.append(message)
        return freed

    def replace_unacked(self, placeholder: T) -> None:
        """Drops the unacknowledged messages of a session that has ended. They still count as unacknowledged."""
        self._unacked_messages = deque((placeholder, size_bytes) for _, size_bytes in self._unacked_messages)

    def resume(self, received_seq: int) -> list[T]:
        """Continues on a new connection. ``received_seq``: number of the last message that the peer has. Returns the
        messages that this newly acknowledges. Raises SessionLostError."""
        if received_seq < self.acked_seq:
            raise SessionLostError(f"the peer has messages up to {received_seq}, and had acknowledged {self.acked_seq}")
        if received_seq > self._max_written_seq:
            raise SessionLostError(
                f"the peer has messages up to {received_seq}; the last one written is {self._max_written_seq}"
            )
        self._num_unacked_written = 0
        return self.acknowledge(received_seq)


class ReceiveWindow:
    """Counts the messages that were received, and those that were acknowledged to the peer."""

    def __init__(self) -> None:
        self.received_seq = 0
        self._acked_seq = 0
        self._unacked_bytes = 0

    def is_new(self, seq: int) -> bool:
        """False for a message that was received before. Raises LinkProtocolError if an earlier message is missing."""
        if seq > self.received_seq + 1:
            raise LinkProtocolError(f"message {seq} came after message {self.received_seq}")
        return seq == self.received_seq + 1

    def record_received(self, seq: int, size_bytes: int) -> None:
        assert seq == self.received_seq + 1
        self.received_seq = seq
        self._unacked_bytes += size_bytes

    def record_duplicate(self) -> None:
        """Records that a duplicate message has arrived. It must be acknowledged again: the first acknowledgement may
        have been lost."""
        self._acked_seq = min(self._acked_seq, self.received_seq - 1)

    def is_ack_due(self, max_bytes: int, max_messages: int) -> bool:
        """True if the unacknowledged bytes or messages have reached a limit, so an acknowledgement must be sent now."""
        return self._unacked_bytes >= max_bytes or self.received_seq - self._acked_seq >= max_messages

    def take_seq_to_acknowledge(self) -> int:
        """Returns the number of the last received message, and counts this message as acknowledged."""
        self._acked_seq = self.received_seq
        self._unacked_bytes = 0
        return self.received_seq

    def resume(self) -> None:
        """Records that received messages must be acknowledged again after a reconnect: earlier acknowledgements may
        have been lost."""
        self._acked_seq = -1
        self._unacked_bytes = 0


class HeartbeatTimer:
    """Decides when to send a heartbeat, and when a peer has been silent for too long."""

    def __init__(self, limits: LinkLimits, now_s: float) -> None:
        self._limits = limits
        self._last_sent_s = now_s
        self._last_received_s = now_s

    def on_sent(self, now_s: float) -> None:
        self._last_sent_s = now_s

    def on_received(self, now_s: float) -> None:
        self._last_received_s = now_s

    def next_heartbeat_in_s(self, now_s: float) -> float:
        """Returns the time until the next heartbeat must be sent; 0 or less means now."""
        return self._last_sent_s + self._limits.heartbeat_interval_s - now_s

    def silence_s_if_timed_out(self, now_s: float) -> float | None:
        """Returns how long the peer has been silent if that is too long, else None."""
        silent_s = now_s - self._last_received_s
        return silent_s if silent_s >= self._limits.silence_timeout_s else None


def retry_delay_s(attempt: int, jitter: float) -> float:
    """Returns the delay before an attempt to connect: 0 at first, later up to 2 s. ``jitter``: random, in [0, 1)."""
    max_delay_s = min(0.05 * 2.0 ** min(attempt - 2, 10), 2.0)
    return 0.0 if attempt <= 1 else max_delay_s * (0.5 + jitter / 2)


# --- the handshake on a new connection; ``network/handshake.py`` has its byte format ---


class PeerIdentity(msgspec.Struct, frozen=True):
    rank: int
    role: str
    incarnation: int = 0  # how many earlier processes have had this role and rank

    def __str__(self) -> str:
        restart_suffix = f" (restart {self.incarnation})" if self.incarnation else ""
        return f"{self.role} {self.rank}{restart_suffix}"


class Hello(msgspec.Struct, frozen=True, tag_field="t", tag=1, array_like=True):
    """Opens one of the two TCP connections of a session. Answer: Welcome or Refused."""

    job_name: str
    peer: PeerIdentity
    session_id: bytes  # a random ID of the session, which stays the same across reconnections
    attempt: int  # counts the attempts to connect; each opens both TCP connections
    direction: int  # 0 if the connecting side writes to this TCP connection, 1 if it reads from it
    received_seq: int  # sequence number of the last message that the connecting side has received
    is_reconnect: bool  # False for a new session


class Welcome(msgspec.Struct, frozen=True, tag_field="t", tag=2, array_like=True):
    peer: PeerIdentity
    received_seq: int  # sequence number of the last message that the listening side has received


class Refused(msgspec.Struct, frozen=True, tag_field="t", tag=3, array_like=True):
    """The listening side refuses the connection, and would refuse it again."""

    reason: str


Handshake = Hello | Welcome | Refused
SESSION_ID_BYTES = 16
_MAX_NAME_LENGTH = 64


def validate_hello(hello: Hello) -> str | None:
    """Returns why ``hello`` is invalid, or None if it is valid."""
    if len(hello.session_id) != SESSION_ID_BYTES:
        return f"a session has {len(hello.session_id)} bytes; it must have {SESSION_ID_BYTES}"
    if hello.direction not in (0, 1):
        return f"direction {hello.direction}; it must be 0 or 1"
    values = (hello.attempt, hello.received_seq, hello.peer.rank, hello.peer.incarnation)
    if any(not 0 <= value < MAX_WIRE_INT for value in values):
        return f"a number that is out of range, one of {values}"
    if not 0 < len(hello.peer.role) <= _MAX_NAME_LENGTH or not hello.peer.role.isidentifier():
        return "a role that is no word"
    return None


@dataclass(frozen=True)
class ExistingSession:
    """An existing session with a peer of the same rank and role."""

    session_id: bytes
    peer: PeerIdentity


def refusal_reason(hello: Hello, job: str, existing: ExistingSession | None) -> str | None:
    """Returns why this peer is refused, or None. ``existing``: the peer's earlier session, if any; a new session
    replaces it."""
    if hello.job_name != job:
        return f"the peer belongs to job {hello.job_name[:_MAX_NAME_LENGTH]!r}, this process to job {job!r}"
    if existing is not None and hello.peer.incarnation < existing.peer.incarnation:
        return f"{hello.peer} has been replaced by {existing.peer}"
    if hello.is_reconnect and (existing is None or existing.session_id != hello.session_id):
        return "the session is unknown here: this process was restarted, or has closed the session"
    return None
