"""A link's connection: two TCP connections, each used in one direction, with or without TLS.

This way only one thread at a time uses a TCP connection, as OpenSSL requires, and both directions reach full speed.
"""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Callable
from contextlib import suppress

from paceline.network.wire import BufferedStream
from paceline.protocol.frame import FrameError
from paceline.system.tcp_options import has_send_room, set_ack_timeout, set_low_watermark

# a link's two TCP connections: the process that connects writes on UP, and reads on DOWN
UP = 0
DOWN = 1
# By default ``Link.send`` hands messages larger than this to the writing thread instead of writing them itself.
MAX_DIRECT_WRITE_BYTES = 160 * 1024
# At most this many bytes of a payload are sent in the same TLS record as the frame's header.
_INLINE_PAYLOAD_BYTES = 15 * 1024
_MAX_WRITE_BYTES = 256 * 1024  # the most payload bytes written per socket call, since the timeout applies to each call
_TLS_RECORD_BYTES = 16 * 1024  # the largest TLS record
_MAX_LOW_WATERMARK_BYTES = 128 * 1024
# The most TLS records that a connection sends under one key. RFC 8446 (5.5) allows 2^24.5 with AES-GCM. OpenSSL does
# not count the records, and ``ssl`` cannot request a new key.
MAX_TLS_RECORDS = 2**24
_MIN_TRANSFER_BYTES = 1024  # heartbeats and acknowledgements are smaller


class TransferDetector:
    """Tells whether any link of this process carries data, even in the middle of a message."""

    _total_bytes = 0  # has no lock, since a small error does not matter
    _expected_total_bytes = 0

    def __init__(self) -> None:
        self._seen_bytes = self._total_bytes

    def poll(self) -> int:
        """Returns the bytes that were sent or received since the last call."""
        seen_bytes, self._seen_bytes = self._seen_bytes, self._total_bytes
        return max(self._seen_bytes - seen_bytes, 0)

    @classmethod
    def announce(cls, size_bytes: int) -> None:
        """Records the size of a transfer that begins, from which the progress line estimates the time left."""
        cls._expected_total_bytes = max(cls._expected_total_bytes, cls._total_bytes + size_bytes)

    @classmethod
    def count_pending_bytes(cls) -> int:
        return max(cls._expected_total_bytes - cls._total_bytes, 0)

    @classmethod
    def record(cls, size_bytes: int) -> None:
        if size_bytes >= _MIN_TRANSFER_BYTES:
            cls._total_bytes += size_bytes


def configure_socket(sock: socket.socket, timeout_s: float, ack_timeout_s: float) -> None:
    """Sets the timeout for each socket call (``timeout_s``) and for TCP acknowledgements (``ack_timeout_s``)."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    set_ack_timeout(sock, ack_timeout_s)
    sock.settimeout(timeout_s)


class SendSocket:
    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self._num_tls_records = 0
        self._write_lock = threading.Lock()
        self._closed = False

    def can_write_without_blocking(self, size_bytes: int) -> bool:
        return has_send_room(self.sock, size_bytes)

    def write(self, header: bytes, payload: memoryview | None) -> None:
        """Writes a frame. Raises OSError if the connection is broken, or has sent MAX_TLS_RECORDS with one TLS key."""
        with self._write_lock:
            if self._closed:
                raise BrokenPipeError("the connection is closed")
            if self._num_tls_records > MAX_TLS_RECORDS and isinstance(self.sock, ssl.SSLSocket):
                raise ConnectionError("a new connection, with a new TLS key, must replace this one")
            if payload is None:
                self._send(header)
                return
            self._send(header + payload[:_INLINE_PAYLOAD_BYTES])
            for start in range(_INLINE_PAYLOAD_BYTES, len(payload), _MAX_WRITE_BYTES):
                self._send(payload[start : start + _MAX_WRITE_BYTES])

    def _send(self, data: bytes | memoryview) -> None:
        self._num_tls_records += -(-len(data) // _TLS_RECORD_BYTES)
        self.sock.sendall(data)
        TransferDetector.record(len(data))

    def close(self) -> None:
        """Waits until no thread writes, then closes the socket."""
        with self._write_lock:
            self._closed = True
            self.sock.close()


class ReceiveSocket:
    """Receives data from a TCP connection. Calls ``on_timeout`` whenever the socket's timeout has passed without
    data."""

    def __init__(self, sock: socket.socket, on_bytes: Callable[[], None], on_timeout: Callable[[], None]) -> None:
        self.sock = sock
        self._on_bytes_received = on_bytes
        self._on_timeout = on_timeout
        self._low_watermark_bytes = 1
        self.stream = BufferedStream(self._receive_into)

    def _receive_into(self, view: memoryview) -> int:
        """Receives at least one byte. During a large payload, sleeps until most of the rest has arrived:
        waking for every packet of a slow network takes more processor time than all other work of a link."""
        # Leave a margin of one TLS record: OpenSSL may already have read that much of the payload from the socket.
        self._set_low_watermark(max(1, min(len(view) - _TLS_RECORD_BYTES, _MAX_LOW_WATERMARK_BYTES)))
        while True:
            try:
                count = self.sock.recv_into(view)
            except TimeoutError:
                if self._low_watermark_bytes > 1:
                    self._set_low_watermark(1)  # the network is slow: wake up as soon as one byte has arrived
                else:
                    self._on_timeout()
            except ssl.SSLError as error:
                raise FrameError("encrypted data is damaged, or does not come from the peer") from error
            else:
                self._on_bytes_received()
                TransferDetector.record(count)
                return count

    def _set_low_watermark(self, size_bytes: int) -> None:
        if size_bytes != self._low_watermark_bytes:
            set_low_watermark(self.sock, size_bytes)
            self._low_watermark_bytes = size_bytes


class PeerRefusedError(Exception):
    """The peer has refused the connection. Another attempt would be refused too."""


class DuplexConnection:
    """A link's two TCP connections, one per direction. ``peer_received_seq``: how many messages the peer has
    received."""

    def __init__(self, send_socket: SendSocket, recv_socket: ReceiveSocket, peer_received_seq: int) -> None:
        self.send_socket = send_socket
        self.recv_socket = recv_socket
        self.peer_received_seq = peer_received_seq

    def shutdown(self) -> None:
        """Shuts down both TCP connections, which wakes the threads that use them. Any thread may call it."""
        for sock in (self.send_socket.sock, self.recv_socket.sock):
            with suppress(OSError):  # the socket is already shut down
                # Avoid SSLSocket.shutdown: it turns encryption off first, while another thread may still be writing.
                socket.socket.shutdown(sock, socket.SHUT_RDWR)

    def close(self) -> None:
        self.shutdown()
        self.send_socket.close()
        self.recv_socket.sock.close()
