"""A *link*: a session with one peer over TCP that survives broken connections. Also its settings and events.

``protocol/hosts/link_session.py`` has the rules.

    caller -> send() -> window -> writing thread -> socket ~~~~~> socket -> reading thread -> get_buffer(), on_event()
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
from typing import Any

import msgspec

from paceline.errors import ConfigError
from paceline.network import handshake, wire
from paceline.network.tcp_connection import (
    DOWN,
    MAX_DIRECT_WRITE_BYTES,
    UP,
    DuplexConnection,
    PeerRefusedError,
    ReceiveSocket,
    SendSocket,
    configure_socket,
)
from paceline.network.tls import TlsCredentials, describe_connection_error, is_job_key_error
from paceline.protocol.frame import FrameError
from paceline.protocol.hosts.link_session import (
    HeartbeatTimer,
    Hello,
    InvalidMessageError,
    LinkLimits,
    LinkProtocolError,
    PeerIdentity,
    ReceiveWindow,
    SendWindow,
    SessionLostError,
    retry_delay_s,
)
from paceline.system.tcp_options import acknowledge_now

logger = logging.getLogger(__name__)

HANDSHAKE_TIMEOUT_S = 5.0  # time limit for the handshake on a new connection, in seconds
_CLOSED_REASON = "this process has closed the connection"

_encoder = msgspec.msgpack.Encoder()


_EncodedMessage = tuple[bytes, memoryview | None]  # an encoded message and its payload


class LinkEndedError(Exception):
    """Raised when sending over a link that has ended. The error's text gives the reason."""


@dataclass(frozen=True)
class PeerConnected:
    """The first event of a link: the peer is connected."""

    link: Link


@dataclass(slots=True)
class PeerMessage:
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


LinkEvent = PeerConnected | PeerMessage | Disconnected | Reconnected | LinkClosed
# Type of a callback: (link, message, payload size in bytes) -> buffer to receive the payload, or None to refuse it.
type GetPayloadBuffer = Callable[[Link, Any, int], memoryview | None]


@dataclass(frozen=True, kw_only=True)
class LinkSettings:
    """A process's settings for all its links.

    ``message_types``: a union of the message types. ``on_event(event)`` handles an event. ``get_buffer(link, message,
    size_bytes)`` returns memory for the message's payload, or None if the message is invalid. ``get_buffer`` may be
    called again for the same message after a broken connection. The link's reading thread calls both functions, so
    neither may wait for the network. If one of them raises InvalidMessageError, the session ends.

    Raises ConfigError without credentials, unless ``insecure`` is set.
    """

    identity: PeerIdentity
    job_name: str
    message_types: Any
    on_event: Callable[[LinkEvent], None]
    get_buffer: GetPayloadBuffer = lambda link, message, size_bytes: None
    credentials: TlsCredentials | None = None
    insecure: bool = False
    limits: LinkLimits = field(default_factory=LinkLimits)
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
class _OutgoingFrame:
    connection: DuplexConnection
    kind: int
    flags: int
    seq: int
    acked_seq: int
    content: _EncodedMessage


class _PeerClosedError(Exception):
    pass


class Link:
    """A connection to one other process that reconnects after network failures. Any thread may call its methods."""

    def __init__(
        self,
        settings: LinkSettings,
        peer: PeerIdentity,
        session_id: bytes,
        dial: Callable[[Link, int], DuplexConnection] | None,
    ) -> None:
        self.settings = settings
        self.peer = peer
        self.session_id = session_id
        self._dial_peer = dial
        limits = settings.limits
        lock = threading.RLock()
        # Notified when ``send``, ``flush`` or ``close`` may continue.
        self._state_changed_condition = threading.Condition(lock)
        # Notified when the writing thread has something to send.
        self._writer_wakeup_condition = threading.Condition(lock)
        self._send_window: SendWindow[_EncodedMessage] = SendWindow(
            limits.max_unacked_bytes, limits.max_unacked_messages
        )
        self._receive_window = ReceiveWindow()
        self._heartbeat_timer = HeartbeatTimer(limits, settings.clock())
        self._connection: DuplexConnection | None = None
        # Direction -> (number of the connection attempt, socket). The peer opens one TCP connection per direction; the
        # first to arrive is kept here until the second arrives.
        self._unpaired_sockets: dict[int, tuple[int, socket.socket]] = {}
        # A new connection that the reading thread has not started to use yet.
        self._pending_connection: DuplexConnection | None = None
        self._disconnect_reason = ""
        self.last_connect_error = "nobody answered"
        self.has_wrong_job_key = False
        self.end_reason: str | None = None  # why the session has ended; None until then
        self._should_request_ack = False  # the next frame must request an acknowledgement
        self._should_send_ack = False  # this process must send the peer an acknowledgement
        self._is_closing = False
        self._is_sending_bye = False
        self._has_sent_bye = False
        self._frame_being_written: _OutgoingFrame | None = None
        self.closed_by_peer = False  # True once the peer has closed the link; all its messages have arrived by then
        # Set when the first connection is made, or when the link ends without one.
        self.first_connect_done_event = threading.Event()
        self.has_ever_connected = False  # True once a first connection has been made
        self._decoder = msgspec.msgpack.Decoder(settings.message_types)
        self._should_checksum_payloads = settings.credentials is None
        self._threads = [
            threading.Thread(target=target, name=f"paceline-{name}-{session_id.hex()[:6]}", daemon=True)
            for name, target in (("read", self._read_forever), ("write", self._write_forever))
        ]
        for thread in self._threads:
            thread.start()

    # --- for the application ---

    def send(self, message: Any, payload: Any = None, timeout_s: float | None = None) -> None:
        """Queues a message and its binary ``payload``. Returns before they arrive.

        The payload is not copied, and may be sent twice: do not change it before ``flush`` has returned. Blocks while
        too many messages are unacknowledged. Raises LinkEndedError, TimeoutError, FrameError.
        """
        content, size = _encode_message(message, payload)
        with self._state_changed_condition:
            if not self._send_window.has_capacity(size) and not self._state_changed_condition.wait_for(
                lambda: self.end_reason is not None or self._is_closing or self._send_window.has_capacity(size),
                timeout_s,
            ):
                raise TimeoutError(f"{self.peer} does not receive what is sent to it")
            frame = self._queue_message(content, size)
        if frame is not None:
            self._write_or_disconnect(frame)

    def send_at_once(self, message: Any, payload: Any = None) -> None:
        """Like ``send``, but never waits for acknowledgements, so a link's reading thread may call it. The caller must
        limit how much it sends ahead of the peer."""
        content, size = _encode_message(message, payload)
        with self._state_changed_condition:
            frame = self._queue_message(content, size)
        if frame is not None:
            self._write_or_disconnect(frame)

    def _queue_message(self, content: _EncodedMessage, size: int) -> _OutgoingFrame | None:
        """Returns the message's frame if the calling thread must write it. Else wakes the writing thread."""
        if self.end_reason is not None or self._is_closing:
            raise LinkEndedError(self.end_reason or "this process is closing the connection")
        self._send_window.add(content, size)
        frame = self._frame_for_direct_write(size)
        if frame is None:
            self._writer_wakeup_condition.notify()
        return frame

    def _frame_for_direct_write(self, size_bytes: int) -> _OutgoingFrame | None:
        """Returns the latest queued message if the calling thread should write it to the socket itself, else None."""
        connection = self._connection
        if connection is None or self._frame_being_written is not None or not self._send_window.has_one_unwritten:
            return None
        can_write = size_bytes <= MAX_DIRECT_WRITE_BYTES and connection.send_socket.can_write_without_blocking(
            size_bytes
        )
        return self._take_next_frame(connection) if can_write else None

    @property
    def local_address(self) -> str:
        """This host's address on the connection. Raises LinkEndedError if there is no connection now."""
        connection = self._connection
        if connection is None:
            raise LinkEndedError(self.end_reason or f"no connection to {self.peer}")
        return str(connection.send_socket.sock.getsockname()[0])

    @property
    def send_socket(self) -> socket.socket | None:
        """The socket that carries this end's messages now, for questions to the kernel."""
        connection = self._connection
        return None if connection is None else connection.send_socket.sock

    def flush(self, timeout_s: float | None = None) -> None:
        """Waits until the peer has acknowledged all messages sent so far. Raises LinkEndedError, TimeoutError."""
        with self._state_changed_condition:
            seq = self._send_window.last_seq
            if self._send_window.acked_seq < seq:
                self._should_request_ack = True
                self._writer_wakeup_condition.notify()
            if not self._state_changed_condition.wait_for(
                lambda: self._send_window.acked_seq >= seq or self.end_reason is not None, timeout_s
            ):
                raise TimeoutError(f"{self.peer} has not acknowledged message {seq}")
            if self._send_window.acked_seq < seq:
                raise LinkEndedError(self.end_reason)

    def close(self, timeout_s: float = 5.0) -> None:
        """Waits for all acknowledgements, closes the session for both sides, and ends both threads."""
        with self._state_changed_condition:
            if self.end_reason is None:
                self._is_closing = True
                self._should_request_ack = True
                self._notify_all()
                self._state_changed_condition.wait_for(self._is_close_complete, timeout_s)
        self.abort(_CLOSED_REASON)
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(timeout_s)

    def _notify_all(self) -> None:
        self._state_changed_condition.notify_all()
        self._writer_wakeup_condition.notify()

    def _is_close_complete(self) -> bool:
        is_idle_and_disconnected = (
            self._connection is None and self._send_window.acked_seq == self._send_window.last_seq
        )
        return (
            self._has_sent_bye or self.end_reason is not None or (is_idle_and_disconnected and not self._is_sending_bye)
        )

    def abort(self, reason: str) -> None:
        """Ends the session at once. Messages that the peer has not acknowledged may be lost."""
        with self._state_changed_condition:
            self.end_reason = self.end_reason or reason
            connection = self._connection
            self._notify_all()
        if connection is not None:
            connection.shutdown()

    # --- for the listener ---

    @property
    def received_seq(self) -> int:
        return self._receive_window.received_seq

    def add_peer_socket(self, sock: socket.socket, hello: Hello) -> None:
        """Adds one of the two TCP connections (one per direction) that a peer opens. The link starts to use them once
        both have been added."""
        closed: list[socket.socket | DuplexConnection] = []
        replaced = None
        with self._state_changed_condition:
            if hello.direction in self._unpaired_sockets:
                closed.append(self._unpaired_sockets[hello.direction][1])
            self._unpaired_sockets[hello.direction] = hello.attempt, sock
            if self.end_reason is not None:
                closed += self._pop_unpaired_sockets()
            elif {attempt for attempt, _ in self._unpaired_sockets.values()} == {hello.attempt} and len(
                self._unpaired_sockets
            ) == 2:
                up, down = self._pop_unpaired_sockets()
                try:
                    new_connection = self.make_duplex_connection(down, up, hello.received_seq)
                except OSError:  # the new connection is broken already; the peer will connect again
                    closed += up, down
                else:
                    closed += [] if self._pending_connection is None else [self._pending_connection]
                    self._pending_connection = new_connection
                    replaced = self._connection
                    self._state_changed_condition.notify_all()
        for old in closed:
            old.close()
        if replaced is not None:
            self._drop_connection(replaced, "the peer has connected again")

    def _pop_unpaired_sockets(self) -> list[socket.socket]:
        """Removes and returns the sockets that the peer has opened but the link does not use yet. The caller must close
        them."""
        sockets, self._unpaired_sockets = self._unpaired_sockets, {}
        return [sockets[direction][1] for direction in (UP, DOWN) if direction in sockets]

    def make_duplex_connection(
        self, send_socket: socket.socket, recv_socket: socket.socket, peer_received_seq: int
    ) -> DuplexConnection:
        limits = self.settings.limits
        configure_socket(send_socket, limits.silence_timeout_s, limits.silence_timeout_s)
        configure_socket(recv_socket, limits.heartbeat_interval_s, limits.silence_timeout_s)
        return DuplexConnection(
            SendSocket(send_socket),
            ReceiveSocket(recv_socket, self._reset_silence_timer, self._raise_if_peer_silent),
            peer_received_seq,
        )

    # --- the reading thread: only this thread reports events, so they come in order ---

    def _read_forever(self) -> None:
        try:
            reason = self._read_with_reconnects()
        except Exception as error:  # this is the thread's entry point, so no caller could report the error
            logger.exception("the link to %s", self.peer)
            reason = f"internal error in this process: {type(error).__name__}: {error}"
        with self._state_changed_condition:
            self.end_reason = self.end_reason or reason
            resources = [self._connection, self._pending_connection, *self._pop_unpaired_sockets()]
            self._connection = None
            self._pending_connection = None
            self._send_window.replace_unacked((b"", None))  # a payload may be a view of a whole model's memory
            self._notify_all()
        for resource in resources:
            if resource is not None:
                resource.close()
        self.settings.on_event(LinkClosed(self, self.end_reason))
        self.first_connect_done_event.set()

    def _read_with_reconnects(self) -> str:
        """Reads messages, and reconnects after failures, until the session ends. Returns the reason for the end."""
        try:
            while (connection := self._await_or_dial_connection()) is not None:
                with closing(connection):
                    if not self._activate_connection(connection):
                        break
                    self.settings.on_event(Reconnected(self) if self.has_ever_connected else PeerConnected(self))
                    self.has_ever_connected = True
                    self.first_connect_done_event.set()
                    reason = self._read_until_disconnected(connection)
                with self._state_changed_condition:
                    if self.end_reason is not None or self._is_sending_bye:
                        return self.end_reason or _CLOSED_REASON
                self.settings.on_event(Disconnected(self, reason))
        except (
            SessionLostError,
            InvalidMessageError,
            _PeerClosedError,
            handshake.ProtocolVersionError,
            PeerRefusedError,
        ) as error:
            return str(error)
        return self.end_reason or f"no connection to {self.peer} for {self.settings.limits.reconnect_timeout_s:g} s"

    def _read_until_disconnected(self, connection: DuplexConnection) -> str:
        """Reads messages until the connection breaks. Returns the reason."""
        reason = ""
        try:
            while True:
                self._read_frame(connection.recv_socket.stream)
                acknowledge_now(connection.recv_socket.sock)
        except (OSError, EOFError, FrameError, LinkProtocolError) as error:
            reason = describe_connection_error(error)
        finally:
            with self._state_changed_condition:
                if self._connection is connection:
                    self._connection = None
                else:
                    # Another thread has closed the connection, and recorded why.
                    reason = self._disconnect_reason or reason
                self._disconnect_reason = ""
        return reason

    def _read_frame(self, stream: wire.BufferedStream) -> None:
        header = wire.decode_header(stream.read(wire.HEADER_BYTES))
        received = self._read_message(stream, header) if header.kind == wire.MESSAGE else None
        with self._state_changed_condition:
            if self._send_window.acknowledge(header.acked_seq):
                self._state_changed_condition.notify_all()
                if self._is_closing:  # the writing thread sends the closing frame only after the last acknowledgement
                    self._writer_wakeup_condition.notify()
            # Mark the message as received before delivering it, so that an immediate reply carries its acknowledgement.
            if received is not None:
                self._receive_window.record_received(header.seq, header.body_bytes + header.payload_bytes)
            elif header.kind == wire.MESSAGE:
                self._receive_window.record_duplicate()
            limits = self.settings.limits
            self._should_send_ack = (
                self._should_send_ack
                or bool(header.flags & wire.FLAG_ACK_REQUESTED)
                or self._receive_window.is_ack_due(limits.max_unacked_bytes // 4, limits.max_unacked_messages // 4)
            )
            if self._should_send_ack:
                self._writer_wakeup_condition.notify()
        if received is not None:
            self.settings.on_event(received)
        if header.kind == wire.BYE:
            self.closed_by_peer = True
            raise _PeerClosedError(f"{self.peer} has closed the connection")

    def _read_message(self, stream: wire.BufferedStream, header: wire.FrameHeader) -> PeerMessage | None:
        """Reads a message. Returns None if it was received before. Raises InvalidMessageError if it is invalid."""
        body = stream.read(header.body_bytes)
        wire.verify_body_checksum(header, body)
        if not self._receive_window.is_new(header.seq):
            stream.read_into(memoryview(bytearray(header.payload_bytes)))
            return None
        try:
            message = wire.decode_body(self._decoder, body)
        except FrameError as error:
            raise InvalidMessageError(f"{self.peer} sent an invalid message: {error}") from None
        if not header.payload_bytes:
            return PeerMessage(self, message, None)
        view = self.settings.get_buffer(self, message, header.payload_bytes)
        payload = memoryview(b"") if view is None else memoryview(view).cast("B")
        if len(payload) != header.payload_bytes:
            description = f"{header.payload_bytes} bytes with a {type(message).__name__}"
            raise InvalidMessageError(f"{self.peer} sent {description}; expected {len(payload) or 'none'}")
        stream.read_into(payload)
        if header.flags & wire.FLAG_HAS_CHECKSUM:
            wire.verify_payload_checksum(header, wire.compute_checksum(payload))
        return PeerMessage(self, message, payload)

    def _reset_silence_timer(self) -> None:
        self._heartbeat_timer.on_received(self.settings.clock())

    def _raise_if_peer_silent(self) -> None:
        if (silent_s := self._heartbeat_timer.silence_s_if_timed_out(self.settings.clock())) is not None:
            raise TimeoutError(f"{self.peer} sent nothing for {silent_s:.1f} s")

    def _await_or_dial_connection(self) -> DuplexConnection | None:
        """Waits for or makes a connection; None if the session is over. Raises SessionLostError, ProtocolVersionError,
        PeerRefusedError."""
        start_s = self.settings.clock()
        attempts = 0
        # no limit for the first connection: connect.py has its own timeout
        is_first = self._dial_peer is not None and not self.first_connect_done_event.is_set()
        timeout_s = math.inf if is_first else self.settings.limits.reconnect_timeout_s
        while True:
            remaining_s = start_s + timeout_s - self.settings.clock()
            with self._state_changed_condition:
                if self.end_reason is not None or remaining_s <= 0:
                    return None
                if self._pending_connection is not None:
                    connection, self._pending_connection = self._pending_connection, None
                    return connection
                if self._dial_peer is None:
                    self._state_changed_condition.wait(min(remaining_s, self.settings.limits.heartbeat_interval_s))
                    continue
                attempts += 1
                self._state_changed_condition.wait_for(
                    lambda: self.end_reason is not None, retry_delay_s(attempts, random.random())
                )
                if self.end_reason is not None:
                    return None
            try:
                return self._dial_peer(self, self._receive_window.received_seq)
            except (OSError, EOFError, FrameError) as error:
                self.last_connect_error = describe_connection_error(error)
                # Before the first successful connection, this error means that the job key is wrong. After that,
                # corrupted data can cause it too.
                if not self.first_connect_done_event.is_set() and is_job_key_error(error):
                    self.has_wrong_job_key = True
                    raise PeerRefusedError(self.last_connect_error) from None

    def _activate_connection(self, connection: DuplexConnection) -> bool:
        with self._state_changed_condition:
            if self.end_reason is not None:
                return False
            self._send_window.resume(connection.peer_received_seq)
            self._receive_window.resume()
            self._heartbeat_timer = HeartbeatTimer(self.settings.limits, self.settings.clock())
            self._frame_being_written = None
            self._connection = connection
            self._notify_all()
            return True

    def _drop_connection(self, connection: DuplexConnection, reason: str) -> None:
        """Closes a broken connection, so that the link reconnects. Any thread may call it."""
        with self._state_changed_condition:
            if self._connection is connection:
                self._connection = None
                self._disconnect_reason = reason
        connection.shutdown()

    # --- writing: one thread at a time ---

    def _write_forever(self) -> None:
        while (frame := self._wait_for_next_frame()) is not None:
            self._write_or_disconnect(frame)
            del frame  # or its payload would stay in memory until the next frame

    def _wait_for_next_frame(self) -> _OutgoingFrame | None:
        with self._state_changed_condition:
            while True:
                if self.end_reason is not None or self._has_sent_bye:
                    return None
                if self._connection is None:
                    self._writer_wakeup_condition.wait()
                elif self._frame_being_written is not None:
                    self._writer_wakeup_condition.wait(self.settings.limits.heartbeat_interval_s)
                elif (frame := self._take_next_frame(self._connection)) is not None:
                    return frame
                else:
                    self._writer_wakeup_condition.wait(self._heartbeat_timer.next_heartbeat_in_s(self.settings.clock()))

    def _take_next_frame(self, connection: DuplexConnection) -> _OutgoingFrame | None:
        """Returns the next frame to write: a message, a heartbeat or the closing frame BYE. None if none is due."""
        now_s = self.settings.clock()
        seq = 0
        content: _EncodedMessage = b"", None
        if (unwritten := self._send_window.take_next_to_write()) is not None:
            kind = wire.MESSAGE
            seq, content = unwritten
        elif self._is_closing and self._send_window.acked_seq == self._send_window.last_seq:
            kind = wire.BYE
            self._is_sending_bye = True
        elif self._should_request_ack or self._should_send_ack or self._heartbeat_timer.next_heartbeat_in_s(now_s) <= 0:
            kind = wire.HEARTBEAT
        else:
            return None
        # Only the last queued message requests an acknowledgement, which also confirms all earlier messages.
        flags = wire.FLAG_ACK_REQUESTED if self._should_request_ack and not self._send_window.has_unwritten else 0
        self._should_request_ack = self._should_request_ack and not flags
        self._should_send_ack = False
        self._heartbeat_timer.on_sent(now_s)
        self._frame_being_written = _OutgoingFrame(
            connection, kind, flags, seq, self._receive_window.take_seq_to_acknowledge(), content
        )
        return self._frame_being_written

    def _write_or_disconnect(self, frame: _OutgoingFrame) -> None:
        try:
            self._write_frame(frame)
        except TimeoutError:
            self._drop_connection(
                frame.connection, f"{self.peer} received nothing for {self.settings.limits.silence_timeout_s:g} s"
            )
        except OSError as error:
            self._drop_connection(frame.connection, describe_connection_error(error))
        except BaseException:  # Ctrl-C while sending: the frame may be incomplete, so the connection is unusable
            self._drop_connection(frame.connection, "interrupted while writing")
            raise
        finally:
            with self._state_changed_condition:
                if self._frame_being_written is frame:
                    self._frame_being_written = None
                self._has_sent_bye = self._has_sent_bye or frame.kind == wire.BYE
                if self._is_closing:
                    self._notify_all()
                elif self._send_window.has_unwritten or self._should_request_ack or self._should_send_ack:
                    self._writer_wakeup_condition.notify()

    def _write_frame(self, frame: _OutgoingFrame) -> None:
        body, payload = frame.content
        flags = frame.flags
        checksum = 0
        if payload is not None and self._should_checksum_payloads:
            flags = flags | wire.FLAG_HAS_CHECKSUM
            checksum = wire.compute_checksum(payload)
        header = wire.encode_frame(frame.kind, flags, frame.seq, frame.acked_seq, body, len(payload or b""), checksum)
        frame.connection.send_socket.write(header, payload)


def _encode_message(message: Any, payload: Any) -> tuple[_EncodedMessage, int]:
    """Returns the encoded message with its payload, and the size of both in bytes. Raises FrameError."""
    view = None if payload is None else memoryview(payload).cast("B")
    body = _encoder.encode(message)
    payload_bytes = len(view or b"")
    wire.check_frame_size_limits(len(body), payload_bytes)
    return (body, view or None), len(body) + payload_bytes
