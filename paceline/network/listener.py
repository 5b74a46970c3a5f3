"""Accepts connections from peers, and limits the resources that unauthenticated connections can use.

One thread accepts all connections. At most 64 may be in the handshake, each for 5 seconds and 64 KiB. If more arrive,
the oldest is closed. So a flood of silent connections cannot lock out a peer, whose handshake takes milliseconds.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import selectors
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass, field

from paceline.errors import HostError
from paceline.network import handshake, tls
from paceline.network.link import HANDSHAKE_S, Link, LinkSettings
from paceline.protocol.frame import FrameError
from paceline.protocol.hosts.link_session import Hello, KnownSession, Refused, Welcome, admit, validate_hello

logger = logging.getLogger(__name__)

MAX_HALF_OPEN = 64
MAX_HANDSHAKE_BYTES = 64 * 1024
LOG_AGAIN_S = 10.0  # seconds before a refused connection is logged again with the same reason
MAX_LOGGED = 16  # at most this many refused connections are logged in LOG_AGAIN_S seconds
_BACKLOG = 256
_TLS_BEGINS_BYTES = 5  # size of a TLS record's header
_TCP_INFO_RECEIVED = struct.Struct("=128xQ")  # linux/tcp.h: tcpi_bytes_received


class Refusals:
    def __init__(self) -> None:
        self._logged_s: dict[str, float] = {}  # reason of a refusal -> when it was last logged

    def is_logged(self, now_s: float, reason: str) -> bool:
        self._logged_s = {old: s for old, s in self._logged_s.items() if now_s - s < LOG_AGAIN_S}
        if reason in self._logged_s or len(self._logged_s) >= MAX_LOGGED:
            return False
        self._logged_s[reason] = now_s
        return True


@dataclass
class _HalfOpen:
    sock: socket.socket
    address: str
    deadline_s: float
    handshake: Generator[int, None, Hello] = field(init=False)


class Listener:
    """Accepts peers' connections at a port, in its own thread. Accepted links stay open when the listener is closed."""

    def __init__(
        self,
        end: LinkSettings,
        host: str = "",
        port: int = 0,
        on_refused: Callable[[str], None] = logger.warning,
        *,
        shared: bool = False,
    ) -> None:
        """Listens at ``port`` (0: any free port). ``shared``: True if ``hold`` has reserved the port. Raises
        HostError."""
        self._end = end
        self._on_refused = on_refused
        self._refusals = Refusals()
        self.refused = 0
        self._links: dict[tuple[int, str], Link] = {}
        # file descriptor -> connection that has not finished the handshake, the oldest first
        self._half_open: dict[int, _HalfOpen] = {}
        self._sock = listening(host, port, shared=shared)
        self.port: int = self._sock.getsockname()[1]
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._sock, selectors.EVENT_READ)
        self._woken, self._wake = socket.socketpair()
        self._selector.register(self._woken, selectors.EVENT_READ)
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._serve, name=f"paceline-listen-{self.port}", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._stopping.set()
        with suppress(OSError):  # the listener is already closed
            self._wake.send(b"!")
        self._thread.join(HANDSHAKE_S)

    def close_all(self, timeout_s: float = 5.0) -> None:
        """Stops listening, and closes all links that this listener has accepted."""
        # close links before the port: a broken link needs the port to reconnect
        for link in list(self._links.values()):
            link.close(timeout_s)
        self.close()
        for link in self._links.values():  # close the links that were accepted in the meantime
            link.close(timeout_s)

    def _serve(self) -> None:
        try:
            while not self._stopping.is_set():
                for key, _ in self._selector.select(self._next_deadline_s()):
                    if key.fileobj is self._sock:
                        self._accept()
                    elif key.fileobj is not self._woken and key.fd in self._half_open:
                        self._continue(self._half_open[key.fd])
                now_s = self._end.clock()
                for late in [half for half in self._half_open.values() if half.deadline_s <= now_s]:
                    self._refuse(late, f"the peer did not finish the handshake within {HANDSHAKE_S:g} s")
        finally:
            for half in list(self._half_open.values()):
                self._forget(half)
                half.sock.close()
            self._selector.close()
            for sock in (self._sock, self._woken, self._wake):
                sock.close()

    def _next_deadline_s(self) -> float | None:
        first = next(iter(self._half_open.values()), None)
        return None if first is None else max(min(first.deadline_s - self._end.clock(), HANDSHAKE_S), 0.0)

    def _accept(self) -> None:
        try:
            sock, (host, port, *_) = self._sock.accept()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                if self._half_open:
                    self._drop_oldest("this process has too many open files")
                # pause, since the connection is still pending and would wake this thread again at once
                self._stopping.wait(0.1)
            return
        if len(self._half_open) >= MAX_HALF_OPEN:
            self._drop_oldest(f"more than {MAX_HALF_OPEN} unfinished handshakes at once")
        sock.setblocking(False)
        if self._end.credentials is not None:
            # Start TLS only when the client has sent data. This halves the time that a silent client costs this thread.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, _TLS_BEGINS_BYTES)
        half = _HalfOpen(sock, f"{host}:{port}", self._end.clock() + HANDSHAKE_S)
        half.handshake = self._handshake(half)
        self._half_open[sock.fileno()] = half
        self._selector.register(sock, selectors.EVENT_READ)

    def _drop_oldest(self, reason: str) -> None:
        self._refuse(next(iter(self._half_open.values())), reason)

    def _continue(self, half: _HalfOpen) -> None:
        try:
            wanted = next(half.handshake)
            if _received_bytes(half.sock) > MAX_HANDSHAKE_BYTES:
                limit = f"{MAX_HANDSHAKE_BYTES // 1024} KiB"
                raise FrameError(f"the peer sent more than {limit} before the handshake was finished")
        except StopIteration as done:
            self._forget(half)
            self._welcome(half, done.value)
        except (OSError, EOFError, FrameError, handshake.OtherVersion) as error:
            self._refuse(half, tls.in_words(error), answer=isinstance(error, handshake.OtherVersion))
        else:
            self._selector.modify(half.sock, wanted)

    def _handshake(self, half: _HalfOpen) -> Generator[int, None, Hello]:
        """Runs the handshake without blocking: yields the selector event to wait for, and returns the peer's Hello."""
        sock = half.sock
        if self._end.credentials is not None:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
            secure = self._end.credentials.server.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
            sock = half.sock = secure
            while True:
                try:
                    secure.do_handshake()
                    break
                except ssl.SSLWantReadError:
                    yield selectors.EVENT_READ
                except ssl.SSLWantWriteError:
                    yield selectors.EVENT_WRITE
        head = yield from _receive(sock, handshake.PREAMBLE_BYTES)
        hello = handshake.decode(head, (yield from _receive(sock, handshake.body_bytes(head))))
        if not isinstance(hello, Hello):
            raise FrameError(f"the peer sent {type(hello).__name__} instead of Hello")
        return hello

    def _welcome(self, half: _HalfOpen, hello: Hello) -> None:
        place = (hello.peer.rank, hello.peer.role)
        link = self._links.get(place)
        if link is not None and link.ended is not None:
            link = None
        reason = validate_hello(hello) or admit(
            hello, self._end.job, KnownSession(link.session, link.peer) if link else None
        )
        if reason is not None:
            self._refuse(half, reason, answer=True)
            return
        if link is None or link.session != hello.session:
            if link is not None:
                link.end(f"{hello.peer} has replaced {link.peer}")
            link = self._links[place] = Link(self._end, hello.peer, hello.session, dial=None)
        half.sock.settimeout(HANDSHAKE_S)
        try:
            half.sock.sendall(handshake.encode(Welcome(self._end.me, link.received)))
        except OSError:
            half.sock.close()  # the peer will connect again
            return
        link.offer(half.sock, hello)

    def _refuse(self, half: _HalfOpen, reason: str, *, answer: bool = False) -> None:
        self._forget(half)
        self.refused += 1
        if self._refusals.is_logged(self._end.clock(), reason):
            self._on_refused(f"refused {half.address}: {reason}")
        with suppress(OSError):
            if answer:
                half.sock.settimeout(0.1)  # a short timeout is enough: the answer fits into the kernel's send buffer
                half.sock.sendall(handshake.encode(Refused(reason[:1000])))
            # Read what the peer has sent before closing the socket. Unread data would make close() send a TCP reset,
            # and the peer might then lose the answer.
            half.sock.setblocking(False)
            socket.socket.recv(half.sock, MAX_HANDSHAKE_BYTES)
        half.sock.close()

    def _forget(self, half: _HalfOpen) -> None:
        if self._half_open.pop(half.sock.fileno(), None) is not None:
            self._selector.unregister(half.sock)


def _receive(sock: socket.socket, size_bytes: int) -> Generator[int, None, bytes]:
    """Receives ``size_bytes`` bytes without blocking: yields the selector event to wait for, and returns the bytes."""
    data = b""
    while len(data) < size_bytes:
        try:
            part = sock.recv(size_bytes - len(data))
        except (BlockingIOError, ssl.SSLWantReadError):
            yield selectors.EVENT_READ
            continue
        if not part:
            raise EOFError("the peer closed the connection during the handshake")
        data += part
    return data


def hold(host: str, port: int = 0) -> socket.socket:
    """Reserves a port (0: any) for this user's processes until the returned socket is closed. Raises HostError."""
    try:
        if port:
            socket.create_server((host, port), family=_family(host, port)).close()  # raises if the port is in use
        with contextlib.ExitStack() as opened:
            sock = opened.enter_context(socket.socket(_family(host, port), socket.SOCK_STREAM))
            # Other processes of this user can bind the port too. Clients cannot connect before a process listens.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            sock.bind((host, port))
            opened.pop_all()
            return sock
    except OSError as error:
        raise _listen_error(error, host, port) from None


def listening(host: str, port: int, *, shared: bool = False) -> socket.socket:
    try:
        if not host and socket.has_dualstack_ipv6():  # listen on all addresses of this host, IPv4 and IPv6
            return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=_BACKLOG)
        family = _family(host, port) if host else socket.AF_INET
        return socket.create_server((host, port), family=family, backlog=_BACKLOG, reuse_port=shared)
    except OSError as error:
        raise _listen_error(error, host, port) from None


def _family(host: str, port: int) -> socket.AddressFamily:
    return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0][0]


def _listen_error(error: OSError, host: str, port: int) -> HostError:
    where = f"{host or 'any address'} port {port}"
    if error.errno == errno.EADDRINUSE:
        return HostError(
            f"{where} is in use",
            why="another program listens there, or another run",
            fix="--port 0 takes any free port",
        )
    if error.errno == errno.EADDRNOTAVAIL or isinstance(error, socket.gaierror):
        return HostError(
            f"this machine has no address {host!r}", fix="choose an address that `ip addr` shows, or leave it out"
        )
    return HostError(f"cannot listen at {where}: {error.strerror or error}")


def _received_bytes(sock: socket.socket) -> int:
    """Returns how many bytes the peer has sent so far; 0 if the kernel does not report this."""
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_RECEIVED.size)
    return int(_TCP_INFO_RECEIVED.unpack(info)[0]) if len(info) == _TCP_INFO_RECEIVED.size else 0
