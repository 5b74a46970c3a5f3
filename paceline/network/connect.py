"""Connects to a listening process on another host, and retries until that succeeds or times out."""

from __future__ import annotations

import secrets
import socket
from contextlib import ExitStack

import msgspec

from paceline.errors import HostError
from paceline.network import handshake, tls
from paceline.network.job_key import KEY_FILE_ENV_VAR
from paceline.network.link import HANDSHAKE_TIMEOUT_S, Link, LinkSettings
from paceline.network.shared_port import current_shared_port, firewall_advice, format_address, open_connection
from paceline.network.tcp_connection import DOWN, UP, DuplexConnection, PeerRefusedError, configure_socket
from paceline.protocol.frame import FrameError
from paceline.protocol.hosts.link_session import (
    SESSION_ID_BYTES,
    Hello,
    PeerIdentity,
    Refused,
    SessionLostError,
    Welcome,
)


def connect(settings: LinkSettings, address: tuple[str, int], timeout_s: float = 60.0, fix: str = "") -> Link:
    """Connects to the process that listens at ``address``, and returns when both sides have identified themselves.

    Retries until ``timeout_s``, so either side may start first. Permanent errors (another job key, another version) are
    raised at once. If the peer disconnects immediately, the returned link may have ended already. Raises HostError,
    with ``fix`` as its advice to the user.
    """
    try:
        link = try_connect(settings, address, timeout_s)
    except TimeoutError as error:
        reason = f"no connection within {timeout_s:g} s: {error}"
    else:
        if link.has_ever_connected:
            return link
        reason = str(link.end_reason)
        if link.has_wrong_job_key:
            fix = f"copy the same key file to all machines, and set there: {KEY_FILE_ENV_VAR}=job.key"
    if current_shared_port() is not None:
        fix = fix or firewall_advice()
    raise HostError(
        f"cannot connect to {format_address(address)}: {reason}",
        fix=fix
        or f"test the connection: paceline doctor --listen there, then here: paceline doctor --peer {address[0]}",
    )


def try_connect(settings: LinkSettings, address: tuple[str, int], timeout_s: float) -> Link:
    """Like ``connect``, but returns a link that has never connected if the peer refuses. Raises TimeoutError."""
    session_id = secrets.token_bytes(SESSION_ID_BYTES)
    attempt = 0

    def dial(link: Link, received_seq: int) -> DuplexConnection:
        nonlocal attempt
        attempt += 1
        return _dial(
            link,
            settings,
            address,
            Hello(
                settings.job_name,
                settings.identity,
                session_id,
                attempt,
                UP,
                received_seq,
                link.first_connect_done_event.is_set(),
            ),
        )

    link = Link(settings, PeerIdentity(-1, "unknown"), session_id, dial)
    if not link.first_connect_done_event.wait(timeout_s):
        link.abort(f"no connection within {timeout_s:g} s")
        raise TimeoutError(link.last_connect_error)
    return link


def _dial(link: Link, settings: LinkSettings, address: tuple[str, int], hello: Hello) -> DuplexConnection:
    socks: list[socket.socket] = []
    welcomes: list[Welcome] = []
    with ExitStack() as opened:
        for direction in (UP, DOWN):
            sock = opened.enter_context(open_connection(address, HANDSHAKE_TIMEOUT_S))
            configure_socket(sock, HANDSHAKE_TIMEOUT_S, settings.limits.silence_timeout_s)
            if settings.credentials is not None:
                secure = settings.credentials.client_context.wrap_socket(sock, server_hostname=tls.SERVER_NAME)
                sock = opened.enter_context(secure)
                if not settings.credentials.accepts_server(secure):
                    raise PeerRefusedError("another run or program answers there than the one that has invited you")
            welcomes.append(_exchange_handshake(sock, msgspec.structs.replace(hello, direction=direction)))
            socks.append(sock)
        peer = welcomes[0].peer
        if link.first_connect_done_event.is_set() and peer != link.peer:
            raise SessionLostError(f"{peer} answered in place of {link.peer}")
        link.peer = peer
        connection = link.make_duplex_connection(socks[UP], socks[DOWN], welcomes[UP].received_seq)
        opened.pop_all()
        return connection


def _exchange_handshake(sock: socket.socket, hello: Hello) -> Welcome:
    sock.sendall(handshake.encode(hello))
    header = _receive_exactly(sock, handshake.PREAMBLE_BYTES)
    response = handshake.decode(header, _receive_exactly(sock, handshake.parse_body_size(header)))
    if isinstance(response, Refused):
        raise PeerRefusedError(response.reason)
    if not isinstance(response, Welcome):
        raise FrameError(f"the peer sent {type(response).__name__} instead of Welcome")
    return response


def _receive_exactly(sock: socket.socket, size_bytes: int) -> bytes:
    data = b""
    while len(data) < size_bytes:
        chunk = sock.recv(size_bytes - len(data))
        if not chunk:
            raise EOFError("the peer closed the connection during the handshake")
        data += chunk
    return data
