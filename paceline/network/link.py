"""A *link*: a session with one peer over TCP that survives broken connections. Also its settings and events.

``protocol/hosts/link_session.py`` has the rules.

    caller -> send() -> window -> writing thread -> socket ~~~~~> socket -> reading thread -> place(), sink()
                  |       ^                          ^                            |
                  |       +------------------- acknowledgements <-----------------+

One side connects (``connect.py``), the other listens (``listener.py``). After that both work in the same way. If a
connection breaks or the peer is silent, the first side connects again, and both repeat unacknowledged messages. Each
link has two threads. ``send`` writes a small message itself if the kernel accepts it at once, since waking the writing
thread takes longer.
"""

from __future__ import annotations

import logging
import math
import random
import socket
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import msgspec

from paceline.errors import ConfigError
from paceline.network import handshake, wire
from paceline.network.tcp_connection import AT_ONCE_BYTES, DOWN, UP, Connection, InLane, NotWanted, OutLane, prepare
from paceline.network.tls import Credentials, in_words
from paceline.protocol.frame import FrameError
from paceline.protocol.hosts.link_session import (
    Heartbeat,
    Hello,
    Incoming,
    InvalidMessage,
    LinkBroken,
    LinkLimits,
    Peer,
    SendWindow,
    SessionLost,
    retry_in_s,
)

logger = logging.getLogger(__name__)

HANDSHAKE_S = 5.0  # time limit for the handshake on a new connection, in seconds
_CLOSED = "this process has closed the connection"

_encoder = msgspec.msgpack.Encoder()


_Content = tuple[bytes, memoryview | None]  # an encoded message and its payload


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


@dataclass(slots=True)
class _Work:
    connection: Connection
    kind: int
    flags: int
    number: int
    acknowledged: int
    content: _Content


class _PeerLeft(Exception):
    """The peer has closed the link."""


class Link:
    """A connection to one other process that reconnects after network failures. Any thread may call its methods."""

    def __init__(
        self, end: LinkSettings, peer: Peer, session: bytes, dial: Callable[[Link, int], Connection] | None
    ) -> None:
        self.settings, self.peer, self.session, self._dial = end, peer, session, dial
        patience = end.patience
        lock = threading.RLock()
        self._changed = threading.Condition(lock)  # notified when ``send``, ``flush`` or ``close`` may continue
        self._has_work = threading.Condition(lock)  # notified when the writing thread has something to send
        self._outgoing: SendWindow[_Content] = SendWindow(patience.window_bytes, patience.window_messages)
        self._incoming = Incoming()
        self._pulse = Heartbeat(patience, end.clock())
        self._connection: Connection | None = None
        # Direction -> (number of the connection attempt, socket). The peer opens one TCP connection per direction, and
        # each waits here until the other has arrived.
        self._offers: dict[int, tuple[int, socket.socket]] = {}
        self._pending: Connection | None = None  # a new connection that the reading thread does not use yet
        self._why_cut = ""
        self.why_not = "nobody answered"  # why the last attempt to connect failed
        self.ended: str | None = None  # why the session has ended; None until then
        self._wants_ack = False  # the next frame must request an acknowledgement
        self._owes_ack = False  # this process must send the peer an acknowledgement
        self._closing = self._leaving = self._bye = False
        self._writing: _Work | None = None  # the frame that is being written, if any
        self.peer_left = False  # True once the peer has closed the link; all its messages have arrived by then
        self.joined = threading.Event()  # set when the first connection is made, or when the link ends without one
        self.was_connected = False  # True once a first connection has been made
        self._decoder = msgspec.msgpack.Decoder(end.messages)
        self._summed = end.credentials is None
        self._threads = [
            threading.Thread(target=work, name=f"paceline-{name}-{session.hex()[:6]}", daemon=True)
            for name, work in (("read", self._read_forever), ("write", self._write_forever))
        ]
        for thread in self._threads:
            thread.start()

    # --- for the application ---

    def send(self, message: Any, payload: Any = None, timeout_s: float | None = None, *, writes: bool = False) -> None:
        """Queues a message and its binary ``payload``. Returns before they arrive.

        The payload is not copied, and may be sent twice: do not change it before ``flush`` has returned. Blocks while
        too many messages are unacknowledged. ``writes``: the calling thread writes to the socket itself, which is
        faster if it has nothing else to do. Raises LinkEnded, TimeoutError, FrameError.
        """
        view = None if payload is None else memoryview(payload).cast("B")
        body, payload_bytes = _encoder.encode(message), len(view or b"")
        size = len(body) + payload_bytes
        wire.check_sizes(len(body), payload_bytes)
        with self._changed:
            if not self._outgoing.has_room(size) and not self._changed.wait_for(
                lambda: self.ended is not None or self._closing or self._outgoing.has_room(size), timeout_s
            ):
                raise TimeoutError(f"{self.peer} does not receive what is sent to it")
            if self.ended is not None or self._closing:
                raise LinkEnded(self.ended or "this process is closing the connection")
            self._outgoing.add((body, view or None), size)
            work = self._work_at_once(size, writes=writes)
            if work is None:
                self._has_work.notify()
        if work is not None:
            self._write(work)

    def _work_at_once(self, size_bytes: int, *, writes: bool) -> _Work | None:
        """Returns the newest queued message if the calling thread should write it to the socket itself, else None."""
        connection = self._connection
        if connection is None or self._writing is not None or not self._outgoing.is_next_last:
            return None
        can_write = writes or (size_bytes <= AT_ONCE_BYTES and connection.out.takes_at_once(size_bytes))
        return self._choose(connection) if can_write else None

    @property
    def own_address(self) -> str:
        """This host's address on the connection. Raises LinkEnded if there is no connection now."""
        connection = self._connection
        if connection is None:
            raise LinkEnded(self.ended or f"no connection to {self.peer}")
        return str(connection.out.sock.getsockname()[0])

    def flush(self, timeout_s: float | None = None) -> None:
        """Waits until the peer has acknowledged all messages sent so far. Raises LinkEnded, TimeoutError."""
        with self._changed:
            number = self._outgoing.last
            if self._outgoing.acknowledged < number:
                self._wants_ack = True
                self._has_work.notify()
            if not self._changed.wait_for(
                lambda: self._outgoing.acknowledged >= number or self.ended is not None, timeout_s
            ):
                raise TimeoutError(f"{self.peer} has not acknowledged message {number}")
            if self._outgoing.acknowledged < number:
                raise LinkEnded(self.ended)

    def close(self, timeout_s: float = 5.0) -> None:
        """Waits for all acknowledgements, closes the session for both sides, and ends both threads."""
        with self._changed:
            if self.ended is None:
                self._closing = True
                self._wants_ack = True
                self._notify_all()
                self._changed.wait_for(self._has_left, timeout_s)
        self.end(_CLOSED)
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(timeout_s)

    def _notify_all(self) -> None:
        self._changed.notify_all()
        self._has_work.notify()

    def _has_left(self) -> bool:
        nobody_to_tell = self._connection is None and self._outgoing.acknowledged == self._outgoing.last
        return self._bye or self.ended is not None or (nobody_to_tell and not self._leaving)

    def end(self, reason: str) -> None:
        """Ends the session at once. Messages that the peer has not acknowledged may be lost."""
        with self._changed:
            self.ended = self.ended or reason
            connection = self._connection
            self._notify_all()
        if connection is not None:
            connection.hang_up()

    # --- for the listener ---

    @property
    def received(self) -> int:
        """The number of the last message that has arrived."""
        return self._incoming.received

    def offer(self, sock: socket.socket, hello: Hello) -> None:
        """Takes one of the two TCP connections (one per direction) that a peer opens. The link uses them once it has
        both."""
        closed: list[socket.socket | Connection] = []
        cut = None
        with self._changed:
            if hello.lane in self._offers:
                closed.append(self._offers[hello.lane][1])
            self._offers[hello.lane] = hello.attempt, sock
            if self.ended is not None:
                closed += self._take_offers()
            elif {attempt for attempt, _ in self._offers.values()} == {hello.attempt} and len(self._offers) == 2:
                up, down = self._take_offers()
                try:
                    whole = self.connection(down, up, hello.received)
                except OSError:  # the new connection is broken already; the peer will connect again
                    closed += up, down
                else:
                    closed += [] if self._pending is None else [self._pending]
                    self._pending, cut = whole, self._connection
                    self._changed.notify_all()
        for old in closed:
            old.close()
        if cut is not None:
            self._cut(cut, "the peer has connected again")

    def _take_offers(self) -> list[socket.socket]:
        """Removes and returns the sockets that the peer has opened but the link does not use yet. The caller must close
        them."""
        offers, self._offers = self._offers, {}
        return [offers[lane][1] for lane in (UP, DOWN) if lane in offers]

    def connection(self, out: socket.socket, into: socket.socket, peer_received: int) -> Connection:
        patience = self.settings.patience
        prepare(out, patience.silence_s, patience.silence_s)
        prepare(into, patience.heartbeat_s, patience.silence_s)
        return Connection(OutLane(out), InLane(into, self._on_bytes, self._on_wait), peer_received)

    # --- the reading thread: only this thread reports events, so they come in order ---

    def _read_forever(self) -> None:
        try:
            reason = self._read_sessions()
        except Exception as error:  # this is the top of a thread, so no caller could report the error
            logger.exception("the link to %s", self.peer)
            reason = f"internal error in this process: {type(error).__name__}: {error}"
        with self._changed:
            self.ended = self.ended or reason
            left = [self._connection, self._pending, *self._take_offers()]
            self._connection = self._pending = None
            self._notify_all()
        for one in left:
            if one is not None:
                one.close()
        self.settings.sink(LinkClosed(self, self.ended))
        self.joined.set()

    def _read_sessions(self) -> str:
        """Reads messages, and reconnects after failures, until the session ends. Returns the reason for the end."""
        try:
            while (connection := self._next_connection()) is not None:
                with closing(connection):
                    if not self._use(connection):
                        break
                    self.settings.sink(Reconnected(self) if self.was_connected else PeerConnected(self))
                    self.was_connected = True
                    self.joined.set()
                    why = self._read_connection(connection)
                with self._changed:
                    if self.ended is not None or self._leaving:
                        return self.ended or _CLOSED
                self.settings.sink(Disconnected(self, why))
        except (SessionLost, InvalidMessage, _PeerLeft, handshake.OtherVersion, NotWanted) as end:
            return str(end)
        return self.ended or f"no connection to {self.peer} for {self.settings.patience.give_up_s:g} s"

    def _read_connection(self, connection: Connection) -> str:
        """Reads messages until the connection breaks. Returns the reason."""
        why = ""
        try:
            while True:
                self._read_frame(connection.into.stream)
        except (OSError, EOFError, FrameError, LinkBroken) as error:
            why = in_words(error)
        finally:
            with self._changed:
                if self._connection is connection:
                    self._connection = None
                else:
                    why = self._why_cut or why  # another thread has closed the connection, and recorded why
                self._why_cut = ""
        return why

    def _read_frame(self, stream: wire.Stream) -> None:
        header = wire.decode_header(stream.read(wire.HEADER_BYTES))
        received = self._read_message(stream, header) if header.kind == wire.MESSAGE else None
        with self._changed:
            if self._outgoing.acknowledge(header.acknowledged):
                self._changed.notify_all()
                if self._closing:  # the writing thread waits for the last acknowledgement to send the closing frame
                    self._has_work.notify()
            # Mark the message as received before delivering it, so that an immediate reply carries its acknowledgement.
            if received is not None:
                self._incoming.receive(header.number, header.body_bytes + header.payload_bytes)
            elif header.kind == wire.MESSAGE:
                self._incoming.repeated()
            patience = self.settings.patience
            self._owes_ack = (
                self._owes_ack
                or bool(header.flags & wire.ANSWER)
                or self._incoming.owes_much(patience.window_bytes // 4, patience.window_messages // 4)
            )
            if self._owes_ack:
                self._has_work.notify()
        if received is not None:
            self.settings.sink(received)
        if header.kind == wire.BYE:
            self.peer_left = True
            raise _PeerLeft(f"{self.peer} has closed the connection")

    def _read_message(self, stream: wire.Stream, header: wire.Header) -> Received | None:
        """Reads a message. Returns None if it was received before. Raises InvalidMessage if it is invalid."""
        body = stream.read(header.body_bytes)
        wire.check_body(header, body)
        if not self._incoming.is_new(header.number):
            stream.take_into(memoryview(bytearray(header.payload_bytes)))
            return None
        try:
            message = wire.decode_body(self._decoder, body)
        except FrameError as error:
            raise InvalidMessage(f"{self.peer} sent an invalid message: {error}") from None
        if not header.payload_bytes:
            return Received(self, message, None)
        view = self.settings.place(self, message, header.payload_bytes)
        payload = memoryview(b"") if view is None else memoryview(view).cast("B")
        if len(payload) != header.payload_bytes:
            sent = f"{header.payload_bytes} bytes with a {type(message).__name__}"
            raise InvalidMessage(f"{self.peer} sent {sent}; expected {len(payload) or 'none'}")
        stream.take_into(payload)
        if header.flags & wire.SUMMED:
            wire.check_payload(header, wire.summed(payload))
        return Received(self, message, payload)

    def _on_bytes(self) -> None:
        self._pulse.heard(self.settings.clock())

    def _on_wait(self) -> None:
        if (silent_s := self._pulse.silent_s(self.settings.clock())) is not None:
            raise TimeoutError(f"{self.peer} sent nothing for {silent_s:.1f} s")

    def _next_connection(self) -> Connection | None:
        """Waits for or makes a connection; None if the session is over. Raises SessionLost, OtherVersion, NotWanted."""
        began_s, attempts = self.settings.clock(), 0
        # no limit for the first connection: connect.py has its own timeout
        is_first = self._dial is not None and not self.joined.is_set()
        give_up_s = math.inf if is_first else self.settings.patience.give_up_s
        while True:
            left_s = began_s + give_up_s - self.settings.clock()
            with self._changed:
                if self.ended is not None or left_s <= 0:
                    return None
                if self._pending is not None:
                    connection, self._pending = self._pending, None
                    return connection
                if self._dial is None:
                    self._changed.wait(min(left_s, self.settings.patience.heartbeat_s))
                    continue
                attempts += 1
                self._changed.wait_for(lambda: self.ended is not None, retry_in_s(attempts, random.random()))
                if self.ended is not None:
                    return None
            try:
                return self._dial(self, self._incoming.received)
            except (OSError, EOFError, FrameError) as error:
                self.why_not = in_words(error)
                # Before the first connection, this error means a wrong job key. Later, damaged data can cause it.
                if not self.joined.is_set() and "job key" in self.why_not:
                    raise NotWanted(self.why_not) from None

    def _use(self, connection: Connection) -> bool:
        with self._changed:
            if self.ended is not None:
                return False
            self._outgoing.resume(connection.peer_received)
            self._incoming.resume()
            self._pulse = Heartbeat(self.settings.patience, self.settings.clock())
            self._writing = None
            self._connection = connection
            self._notify_all()
            return True

    def _cut(self, connection: Connection, why: str) -> None:
        """Closes a broken connection, so that the link reconnects. Any thread may call it."""
        with self._changed:
            if self._connection is connection:
                self._connection, self._why_cut = None, why
        connection.hang_up()

    # --- writing: one thread at a time ---

    def _write_forever(self) -> None:
        while (work := self._next_work()) is not None:
            self._write(work)

    def _next_work(self) -> _Work | None:
        with self._changed:
            while True:
                if self.ended is not None or self._bye:
                    return None
                if self._connection is None:
                    self._has_work.wait()
                elif self._writing is not None:
                    self._has_work.wait(self.settings.patience.heartbeat_s)
                elif (work := self._choose(self._connection)) is not None:
                    return work
                else:
                    self._has_work.wait(self._pulse.due_in_s(self.settings.clock()))

    def _choose(self, connection: Connection) -> _Work | None:
        """Returns the next frame to write: a message, a heartbeat or the closing frame BYE. None if none is due."""
        now_s, number = self.settings.clock(), 0
        content: _Content = b"", None
        if (found := self._outgoing.next()) is not None:
            kind, (number, content) = wire.MESSAGE, found
        elif self._closing and self._outgoing.acknowledged == self._outgoing.last:
            kind = wire.BYE
            self._leaving = True
        elif self._wants_ack or self._owes_ack or self._pulse.due_in_s(now_s) <= 0:
            kind = wire.PULSE
        else:
            return None
        # Only the last queued message requests an acknowledgement, which also confirms all earlier messages.
        flags = wire.ANSWER if self._wants_ack and not self._outgoing.has_next else 0
        self._wants_ack = self._wants_ack and not flags
        self._owes_ack = False
        self._pulse.said(now_s)
        self._writing = _Work(connection, kind, flags, number, self._incoming.acknowledge(), content)
        return self._writing

    def _write(self, work: _Work) -> None:
        try:
            self._write_frame(work)
        except TimeoutError:
            self._cut(work.connection, f"{self.peer} received nothing for {self.settings.patience.silence_s:g} s")
        except OSError as error:
            self._cut(work.connection, in_words(error))
        except BaseException:  # Ctrl-C while sending: the frame may be incomplete, so the connection is unusable
            self._cut(work.connection, "interrupted while writing")
            raise
        finally:
            with self._changed:
                if self._writing is work:
                    self._writing = None
                self._bye = self._bye or work.kind == wire.BYE
                if self._closing:
                    self._notify_all()
                elif self._outgoing.has_next or self._wants_ack or self._owes_ack:
                    self._has_work.notify()

    def _write_frame(self, work: _Work) -> None:
        (body, payload), flags, total = work.content, work.flags, 0
        if payload is not None and self._summed:
            flags, total = flags | wire.SUMMED, wire.summed(payload)
        head = wire.encode(work.kind, flags, work.number, work.acknowledged, body, len(payload or b""), total)
        work.connection.out.write(head, payload)
