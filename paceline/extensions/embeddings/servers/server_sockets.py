"""Connects to row servers and their supervising processes: by Unix socket within a host, by TLS between hosts.

These are blocking sockets without threads, unlike the connections of ``network/``: a lookup waits for one answer, and a
request is simply sent again after a broken connection.
"""

from __future__ import annotations

import os
import socket
import struct
from contextlib import ExitStack
from functools import cache

from paceline.errors import HostError
from paceline.extensions.embeddings.servers.embedding_messages import RowAddress
from paceline.network import tls
from paceline.network.job_key import JobKey
from paceline.system.map_via_proc import this_host
from paceline.system.socket_frames import receive_frame, send_frame

MAX_BYTES = 1 << 32  # maximum message size: enough for the gradient of eight million rows of 128 floats
_HANDSHAKE_S = 10.0
_SILENT_S = 20  # the other host counts as lost after this long without a TCP acknowledgement
_CREDENTIALS = struct.Struct("3i")


def listen(address: str) -> tuple[RowAddress, list[socket.socket]]:
    """Opens a listening Unix socket, and a TCP socket at ``address`` for other hosts unless it is empty. Raises
    HostError.
    """
    name, own = b"\0paceline-rows-" + os.urandom(12).hex().encode(), socket.socket(socket.AF_UNIX)
    own.bind(name)
    own.listen(socket.SOMAXCONN)
    if not address:
        return RowAddress(this_host(), name, None), [own]
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        other = socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)
    except OSError as error:
        own.close()
        raise HostError(f"row servers cannot listen at {address}: {error.strerror}", fix="--interface NAME") from None
    return RowAddress(this_host(), name, (address, other.getsockname()[1])), [own, other]


def connect(address: RowAddress, key: bytes, patience_s: float) -> socket.socket:
    """Returns an authenticated connection. ``patience_s``: how long the peer may take to start. Raises OSError."""
    with ExitStack() as opened:
        if address.host == this_host() or address.tcp is None:
            sock = opened.enter_context(socket.socket(socket.AF_UNIX))
            sock.connect(address.unix)
            _check_user(sock)
        else:
            sock = opened.enter_context(socket.create_connection(address.tcp, _HANDSHAKE_S))
            _prepare(sock, patience_s)
            sock = opened.enter_context(_credentials(key).client.wrap_socket(sock, server_hostname=tls.NAME))
        sock.settimeout(None)
        opened.pop_all()
    return sock


def admit(sock: socket.socket, key: bytes) -> socket.socket:
    """Checks that an accepted connection is from this run. Returns the socket to use. Closes it and raises OSError if
    it is not."""
    with ExitStack() as opened:
        opened.enter_context(sock)
        if sock.family == socket.AF_UNIX:
            _check_user(sock)
        else:
            _prepare(sock, _HANDSHAKE_S)
            sock = opened.enter_context(_credentials(key).server.wrap_socket(sock, server_side=True))
        sock.settimeout(None)
        opened.pop_all()
    return sock


def send_message(sock: socket.socket, data: bytes) -> None:
    """Sends a length-prefixed message. Raises OSError, or HostError if the message is too large."""
    if len(data) > MAX_BYTES:
        raise HostError(f"a batch has {len(data) >> 20:,} MB of rows for one server; at most {MAX_BYTES >> 20:,} MB")
    send_frame(sock, data)


def receive_message(sock: socket.socket) -> bytearray:
    """Blocks until a whole message has arrived. Raises OSError, also if the peer has closed the connection."""
    return receive_frame(sock, MAX_BYTES)


def _check_user(sock: socket.socket) -> None:
    _, user, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    if user != os.geteuid():
        raise PermissionError(f"the socket belongs to user {user}")


def _prepare(sock: socket.socket, timeout_s: float) -> None:
    """Turns on TCP keepalive, so that a lost host is noticed without a time limit on answers."""
    sock.settimeout(timeout_s)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * _SILENT_S)


@cache
def _credentials(key: bytes) -> tls.Credentials:
    return tls.Credentials.issue(JobKey(key))
