"""A link's connection: two TCP connections, each used in one direction, with or without TLS.

So only one thread at a time uses a TCP connection, as OpenSSL requires, and both directions reach full speed.
"""

from __future__ import annotations

import socket
import ssl
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

from paceline.network.wire import Stream
from paceline.protocol.frame import FrameError

UP, DOWN = 0, 1  # a link's two TCP connections: the process that connects writes on UP, and reads on DOWN
# By default ``Link.send`` hands messages larger than this to the writing thread instead of writing them itself.
AT_ONCE_BYTES = 160 * 1024
_COPIED_BYTES = 15 * 1024  # at most this many bytes of a payload are sent in the same TLS record as the frame's header
_PIECE_BYTES = 256 * 1024  # the most bytes of a payload that one call writes; each call has a timeout
_RECORD_BYTES = 16 * 1024  # the largest TLS record
_WAKE_BYTES = 128 * 1024
# The most TLS records that a connection sends under one key. RFC 8446 (5.5) allows 2^24.5 with AES-GCM. OpenSSL does
# not count the records, and ``ssl`` cannot request a new key.
MAX_RECORDS = 2**24


def prepare(sock: socket.socket, timeout_s: float, silence_s: float) -> None:
    """Sets two timeouts: of each socket call (``timeout_s``), and of TCP acknowledgements (``silence_s``)."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(silence_s * 1000))
    sock.settimeout(timeout_s)


class OutLane:
    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self._records = 0
        self._busy = threading.Lock()
        self._closed = False

    def takes_at_once(self, size_bytes: int) -> bool:
        """True if writing this many bytes would not block. Assumes that half of the send buffer is usable, since the
        kernel needs the rest."""
        import fcntl  # not imported at the top of the file, since Windows has no fcntl
        import termios

        queued = bytearray(4)
        try:
            fcntl.ioctl(self.sock.fileno(), termios.TIOCOUTQ, queued)
            room = self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) // 2
        except (OSError, ValueError):  # the socket was closed
            return False
        return int.from_bytes(queued, sys.byteorder) + size_bytes <= room

    def write(self, head: bytes, payload: memoryview | None) -> None:
        """Writes a frame. Raises OSError if the connection is broken, or has sent MOST_RECORDS with one TLS key."""
        with self._busy:
            if self._closed:
                raise BrokenPipeError("the connection is closed")
            if self._records > MAX_RECORDS and isinstance(self.sock, ssl.SSLSocket):
                raise ConnectionError("a new connection, with a new TLS key, must replace this one")
            if payload is None:
                self._send(head)
                return
            self._send(head + payload[:_COPIED_BYTES])
            for start in range(_COPIED_BYTES, len(payload), _PIECE_BYTES):
                self._send(payload[start : start + _PIECE_BYTES])

    def _send(self, data: bytes | memoryview) -> None:
        self._records += -(-len(data) // _RECORD_BYTES)
        self.sock.sendall(data)

    def close(self) -> None:
        """Waits until no thread writes, then closes the socket."""
        with self._busy:
            self._closed = True
            self.sock.close()


class InLane:
    """Receives data from a TCP connection. Calls ``on_wait`` whenever the socket's timeout has passed without data."""

    def __init__(self, sock: socket.socket, on_bytes: Callable[[], None], on_wait: Callable[[], None]) -> None:
        self.sock = sock
        self._on_bytes, self._on_wait = on_bytes, on_wait
        self._least = 1
        self.stream = Stream(self._receive_into)

    def _receive_into(self, view: memoryview) -> int:
        """Receives at least one byte. During a large payload, sleeps until ``_WAKE_BYTES`` have arrived: waking for
        every packet of a slow network takes more processor time than all other work of a link."""
        # OpenSSL may already hold up to one TLS record of the payload, which will not arrive at the socket again.
        self._wake_at(_WAKE_BYTES if len(view) >= _WAKE_BYTES + _RECORD_BYTES else 1)
        while True:
            try:
                count = self.sock.recv_into(view)
            except TimeoutError:
                if self._least > 1:
                    self._wake_at(1)  # the network is slow: wake up as soon as one byte has arrived
                else:
                    self._on_wait()
            except ssl.SSLError as error:
                raise FrameError("encrypted data is damaged, or does not come from the peer") from error
            else:
                self._on_bytes()
                return count

    def _wake_at(self, size_bytes: int) -> None:
        if size_bytes != self._least:
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size_bytes)
            self._least = size_bytes


class NotWanted(Exception):
    """The peer has refused the connection. Another attempt would be refused too."""


class Connection:
    """A link's two TCP connections, one per direction. ``peer_received``: how many messages the peer has received."""

    def __init__(self, out: OutLane, into: InLane, peer_received: int) -> None:
        self.out, self.into, self.peer_received = out, into, peer_received

    def hang_up(self) -> None:
        """Shuts down both TCP connections, which wakes the threads that use them. Any thread may call it."""
        for sock in (self.out.sock, self.into.sock):
            with suppress(OSError):  # the socket is already shut down
                # Not SSLSocket.shutdown: it turns encryption off first, and another thread may be writing.
                socket.socket.shutdown(sock, socket.SHUT_RDWR)

    def close(self) -> None:
        self.hang_up()
        self.out.close()
        self.into.sock.close()
