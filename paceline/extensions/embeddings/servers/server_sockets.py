"""Connects to embedding servers and their supervising processes: by Unix socket within a host, by TLS between hosts.

These are blocking sockets without threads, unlike the connections of ``network/``: a lookup waits for one answer, and a
request is simply sent again after a broken connection.
"""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack
from functools import cache

from paceline.errors import HostError
from paceline.extensions.embeddings.servers.embedding_messages import EmbeddingServerAddress
from paceline.network import tls
from paceline.network.job_key import JobKey
from paceline.network.shared_port import current_shared_port, open_connection
from paceline.system.host_identity import host_id
from paceline.system.local_sockets import check_peer_user
from paceline.system.socket_frames import receive_frame, send_frame

MAX_MESSAGE_BYTES = 1 << 32  # maximum message size: enough for the gradient of eight million rows of 128 floats
_HANDSHAKE_TIMEOUT_S = 10.0
_TCP_USER_TIMEOUT_S = 20  # the other host counts as lost after this long without a TCP acknowledgement


def listen(address: str) -> tuple[EmbeddingServerAddress, list[socket.socket]]:
    """Opens a listening Unix socket. If ``address`` is not empty, also listens there for other hosts. Pass the sockets
    to ``accept_connection``. Raises HostError.
    """
    name = b"\0paceline-rows-" + os.urandom(12).hex().encode()
    unix_socket = socket.socket(socket.AF_UNIX)
    unix_socket.bind(name)
    unix_socket.listen(socket.SOMAXCONN)
    if not address:
        return EmbeddingServerAddress(host_id(), name, None), [unix_socket]
    try:
        remote_socket, tcp_address = _listen_for_other_hosts(address)
    except HostError:
        unix_socket.close()
        raise
    return EmbeddingServerAddress(host_id(), name, tcp_address), [unix_socket, remote_socket]


def _listen_for_other_hosts(address: str) -> tuple[socket.socket, tuple[str, int]]:
    if (shared := current_shared_port()) is not None:
        sock, number = shared.listen()
        return sock, (shared.advertised_host, number)
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        sock = socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)
    except OSError as error:
        raise HostError(
            f"embedding servers cannot listen at {address}: {error.strerror}", fix="--interface NAME"
        ) from None
    return sock, (address, sock.getsockname()[1])


def connect(address: EmbeddingServerAddress, key: bytes, timeout_s: float) -> socket.socket:
    """Returns an authenticated connection. ``timeout_s``: how long the peer may take to start. Raises OSError."""
    with ExitStack() as stack:
        if address.host_id == host_id() or address.tcp_address is None:
            sock = stack.enter_context(socket.socket(socket.AF_UNIX))
            sock.connect(address.unix_socket)
            check_peer_user(sock)
        else:
            sock = stack.enter_context(open_connection(address.tcp_address, _HANDSHAKE_TIMEOUT_S))
            _configure_tcp(sock, timeout_s)
            sock = stack.enter_context(
                _tls_credentials(key).client_context.wrap_socket(sock, server_hostname=tls.SERVER_NAME)
            )
        sock.settimeout(None)
        stack.pop_all()
    return sock


def authenticate_peer(sock: socket.socket, key: bytes) -> socket.socket:
    """Checks that an accepted connection is from this run. Returns the socket to use. If the check fails, closes the
    socket and raises OSError."""
    with ExitStack() as stack:
        stack.enter_context(sock)
        if sock.family == socket.AF_UNIX:
            check_peer_user(sock)
        else:
            _configure_tcp(sock, _HANDSHAKE_TIMEOUT_S)
            sock = stack.enter_context(_tls_credentials(key).server_context.wrap_socket(sock, server_side=True))
        sock.settimeout(None)
        stack.pop_all()
    return sock


def send_message(sock: socket.socket, data: bytes) -> None:
    """Sends a length-prefixed message. Raises OSError, or HostError if the message is too large."""
    if len(data) > MAX_MESSAGE_BYTES:
        raise HostError(
            f"a batch has {len(data) >> 20:,} MB of rows for one server; at most {MAX_MESSAGE_BYTES >> 20:,} MB"
        )
    send_frame(sock, data)


def receive_message(sock: socket.socket) -> bytearray:
    """Blocks until a whole message has arrived. Raises OSError on failure, or if the peer has closed the connection."""
    return receive_frame(sock, MAX_MESSAGE_BYTES)


def _configure_tcp(sock: socket.socket, timeout_s: float) -> None:
    """Turns on TCP keepalive, so that a lost host is noticed without a time limit on answers."""
    sock.settimeout(timeout_s)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * _TCP_USER_TIMEOUT_S)


@cache
def _tls_credentials(key: bytes) -> tls.TlsCredentials:
    return tls.TlsCredentials.issue(JobKey(key))
