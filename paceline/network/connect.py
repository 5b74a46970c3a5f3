"""Connects to a listening process on another host, and retries until that succeeds or times out."""

from __future__ import annotations

import secrets
import socket
from contextlib import ExitStack

import msgspec

from paceline.errors import HostError
from paceline.network import handshake, tls
from paceline.network.job_key import FILE_VARIABLE
from paceline.network.link import HANDSHAKE_S, Link, LinkSettings
from paceline.network.tcp_connection import DOWN, UP, Connection, NotWanted, prepare
from paceline.protocol.frame import FrameError
from paceline.protocol.hosts.link_session import SESSION_BYTES, Hello, Peer, Refused, SessionLost, Welcome


def connect(end: LinkSettings, address: tuple[str, int], timeout_s: float = 60.0, fix: str = "") -> Link:
    """Connects to the process that listens at ``address``, and returns when both sides have identified themselves.

    Retries until ``timeout_s``, so either side may start first. Permanent errors (another job key, another version) are
    raised at once. If the peer disconnects immediately, the returned link may have ended already. Raises HostError;
    ``fix``: advice for the user in this error.
    """
    session = secrets.token_bytes(SESSION_BYTES)
    attempt = 0

    def dial(link: Link, received: int) -> Connection:
        nonlocal attempt
        attempt += 1
        return _dial(link, end, address, Hello(end.job, end.me, session, attempt, UP, received, link.joined.is_set()))

    link = Link(end, Peer(-1, "unknown"), session, dial)
    if not link.joined.wait(timeout_s):
        link.end(f"no connection within {timeout_s:g} s: {link.why_not}")
        link.joined.wait(HANDSHAKE_S)
    if not link.was_connected:
        assert link.ended is not None
        where = f"{address[0]}:{address[1]}"
        if "job key" in link.ended:
            fix = f"copy the same key file to all machines, and set there: {FILE_VARIABLE}=job.key"
        raise HostError(
            f"cannot connect to {where}: {link.ended}",
            fix=fix
            or f"test the connection: paceline doctor --listen there, then here: paceline doctor --peer {address[0]}",
        )
    return link


def _dial(link: Link, end: LinkSettings, address: tuple[str, int], hello: Hello) -> Connection:
    socks: list[socket.socket] = []
    welcomes: list[Welcome] = []
    with ExitStack() as opened:
        for lane in (UP, DOWN):
            sock = opened.enter_context(socket.create_connection(address, HANDSHAKE_S))
            prepare(sock, HANDSHAKE_S, end.patience.silence_s)
            if end.credentials is not None:
                sock = opened.enter_context(end.credentials.client.wrap_socket(sock, server_hostname=tls.NAME))
            welcomes.append(_greet(sock, msgspec.structs.replace(hello, lane=lane)))
            socks.append(sock)
        peer = welcomes[0].peer
        if link.joined.is_set() and peer != link.peer:
            raise SessionLost(f"{peer} answered in place of {link.peer}")
        link.peer = peer
        connection = link.connection(socks[UP], socks[DOWN], welcomes[UP].received)
        opened.pop_all()
        return connection


def _greet(sock: socket.socket, hello: Hello) -> Welcome:
    sock.sendall(handshake.encode(hello))
    head = _receive(sock, handshake.PREAMBLE_BYTES)
    answer = handshake.decode(head, _receive(sock, handshake.body_bytes(head)))
    if isinstance(answer, Refused):
        raise NotWanted(answer.reason)
    if not isinstance(answer, Welcome):
        raise FrameError(f"the peer sent {type(answer).__name__} instead of Welcome")
    return answer


def _receive(sock: socket.socket, size_bytes: int) -> bytes:
    data = b""
    while len(data) < size_bytes:
        part = sock.recv(size_bytes - len(data))
        if not part:
            raise EOFError("the peer closed the connection during the handshake")
        data += part
    return data
