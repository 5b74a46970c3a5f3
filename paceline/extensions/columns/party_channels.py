"""Connects workers to the processes that hold data tables: by plain sockets on one host, or by encrypted connections if
a table belongs to another data owner.

An encrypted connection has its own threads. Waking them takes longer than computing a small sub-model, so a request
with its answer takes four times as long as over a plain socket.
"""

from __future__ import annotations

import hmac
import select
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress

import msgspec
import torch
from torch import Tensor

from paceline.core.memory.channel import Closed
from paceline.core.params.flat_layout import DTYPES
from paceline.errors import HostError
from paceline.extensions.columns.party_endpoints import PartyEndpoint
from paceline.network.job_key import JobKey, read_job_key
from paceline.network.listener import listening
from paceline.network.remote_tensor_channel import Address, Connector, RemoteLine
from paceline.network.tensor_bytes import as_bytes
from paceline.network.tensor_channel import TensorHeader
from paceline.protocol.hosts.link_session import Peer

_JOB = "columns"  # job name in the handshake of an encrypted connection; must be equal at both ends
_HEAD = struct.Struct("=I")  # message header: size in bytes of the encoded message, which follows with its tensors
_LEAVES = "leaves"
_HANDSHAKE_S = 5.0
_AGAIN_S = 0.05


def way_of(endpoint: PartyEndpoint, rank: int) -> PartyNetwork:
    """Returns the transport between the workers and one table's process: encrypted connections if the table belongs to
    another data owner, else plain sockets. Raises ConfigError if the key file is unusable."""
    return EncryptedLinks(read_job_key(endpoint.key), rank) if endpoint.key else LocalSockets(endpoint.launch)


class EncryptedLinks:
    """Connects the processes of two data owners by connections that are encrypted with the shared ``key``. A connection
    survives short network failures."""

    def __init__(self, key: JobKey, rank: int = 0) -> None:
        self._connector = Connector(rank, _JOB, key)

    def listen(self, address: Address, joined: Callable[[PartyLine], None]) -> Callable[[], None]:
        """Calls ``joined`` with each new connection. Returns a function that stops listening. Raises HostError."""

        def accept(_: Peer) -> RemoteLine:
            line = RemoteLine()
            joined(line)
            return line

        return self._connector.listen(address, "worker", accept, shared=True).close

    def reach(self, address: Address, timeout_s: float) -> PartyLine:
        return self._connector.reach(address, "party", timeout_s)


class LocalSockets:
    """Connects processes on one host by plain sockets. Both processes must know the ``secret`` of the run."""

    def __init__(self, secret: str) -> None:
        self._secret = secret.encode()

    def listen(self, address: Address, joined: Callable[[PartyLine], None]) -> Callable[[], None]:
        listener = listening(*address, shared=True)

        def accept() -> None:
            while True:
                try:
                    sock, _ = listener.accept()
                except OSError:
                    return
                with suppress(OSError):
                    sock.settimeout(_HANDSHAKE_S)
                    if hmac.compare_digest(sock.recv(len(self._secret), socket.MSG_WAITALL), self._secret):
                        joined(NearLine(sock))
                        continue
                sock.close()

        def close() -> None:
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)  # ends the blocking ``accept()`` in the other thread
            listener.close()

        threading.Thread(target=accept, name="paceline listen", daemon=True).start()
        return close

    def reach(self, address: Address, timeout_s: float) -> PartyLine:
        until_s = time.monotonic() + timeout_s
        while True:
            try:
                with ExitStack() as opened:
                    sock = opened.enter_context(socket.create_connection(address, _HANDSHAKE_S))
                    sock.sendall(self._secret)
                    line = NearLine(sock)
                    opened.pop_all()
                    return line
            except OSError as error:
                if time.monotonic() > until_s:
                    raise HostError(f"no worker listens at port {address[1]}: {error.strerror}") from None
                time.sleep(_AGAIN_S)


class NearLine:
    """One end of an unencrypted socket. Only one thread may use it at a time."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setblocking(False)
        self._sock = sock
        self._received: deque[tuple[TensorHeader, list[Tensor]]] = deque()
        self._reading = self._read()
        self._view = next(self._reading)  # the buffer for the next received bytes
        self._has_ended = False
        self.peer_left = False

    def send(self, note: TensorHeader, tensors: Sequence[Tensor] = ()) -> None:
        """Blocks until the kernel has accepted all bytes. Also receives in the meantime, since two processes that only
        send would block each other. Raises Closed."""
        told = tuple((str(t.dtype).removeprefix("torch."), tuple(t.shape), 0) for t in tensors)
        text = msgspec.msgpack.encode(msgspec.structs.replace(note, tensors=told))
        parts = [memoryview(_HEAD.pack(len(text)) + text), *(as_bytes(tensor) for tensor in tensors if tensor.numel())]
        while parts:
            try:
                sent = self._sock.sendmsg(parts)
            except BlockingIOError:
                self._wait(select.POLLIN | select.POLLOUT)
                continue
            except OSError:
                raise Closed from None
            while parts and sent >= len(parts[0]):
                sent -= len(parts.pop(0))
            if parts:
                parts[0] = parts[0][sent:]

    def receive(self) -> tuple[TensorHeader, list[Tensor]]:
        """Blocks until a message has arrived. Raises Closed if the other process has ended."""
        self._fill()
        while not self._received:
            if self._has_ended:
                raise Closed
            self._wait(select.POLLIN)
        note, tensors = self._received.popleft()
        if note.order == _LEAVES:
            self.peer_left = self._has_ended = True
            raise Closed
        return note, tensors

    @property
    def has_more(self) -> bool:
        """True if ``receive`` would not block: a complete message is in memory, or the connection has ended."""
        return bool(self._received) or self._has_ended

    def fileno(self) -> int:
        return self._sock.fileno()

    def close(self) -> None:
        with suppress(Closed, OSError):
            self.send(TensorHeader(0, 0, 1, order=_LEAVES))
        self._sock.close()

    def _wait(self, events: int) -> None:
        poll = select.poll()
        poll.register(self._sock, events)
        poll.poll()
        self._fill()

    def _fill(self) -> None:
        while not self._has_ended:
            try:
                count = self._sock.recv_into(self._view)
            except BlockingIOError:
                return
            except OSError:
                count = 0
            self._has_ended = not count
            self._view = self._view[count:] or next(self._reading)

    def _read(self) -> Iterator[memoryview]:
        """Parses the incoming byte stream. Yields the next buffer to receive into, and must be resumed when that buffer
        is full. Appends each complete message to ``_received``."""
        while True:
            head = memoryview(bytearray(_HEAD.size))
            yield head
            text = memoryview(bytearray(_HEAD.unpack(head)[0]))
            yield text
            note = msgspec.msgpack.decode(text, type=TensorHeader)
            tensors = [torch.empty(shape, dtype=DTYPES[dtype]) for dtype, shape, _ in note.tensors]
            for tensor in tensors:
                if tensor.numel():
                    yield as_bytes(tensor)
            self._received.append((note, tensors))


PartyLine = NearLine | RemoteLine
PartyNetwork = LocalSockets | EncryptedLinks
