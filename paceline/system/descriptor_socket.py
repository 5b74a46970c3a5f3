"""Sends bytes and open files to another process of this machine."""

from __future__ import annotations

import array
import socket
import struct
import sys
from collections.abc import Sequence
from contextlib import suppress

from paceline.system.operating_system import IS_LINUX
from paceline.system.system_calls import wait_readable

if sys.platform == "win32":
    from paceline.system.windows_processes import duplicate_handle_into, fd_from_handle

_RECV_BYTES = 1 << 16
_MAX_DESCRIPTORS = 17  # of one message
_BUFFER_BYTES = 1 << 18  # about what Linux gives; macOS gives 8 KiB
_DELIVERY_TIMEOUT_S = 10.0
_ENVELOPE = struct.Struct("<II")  # on Windows: the size of the data, and the number of handles that precede it


def socket_pair() -> tuple[socket.socket, socket.socket]:
    pair = socket.socketpair()
    for sock in pair:
        if sys.platform == "win32":  # a TCP connection over loopback
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if not IS_LINUX:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
    return pair


class DescriptorSocket:
    """Wraps a stream socket. ``peer_pid``: the process at its other end, into which Windows copies the files."""

    def __init__(self, sock: socket.socket, peer_pid: int = 0) -> None:
        self.sock = sock
        self._peer_pid = peer_pid
        self._envelopes = bytearray()

    def send(self, data: bytes, descriptors: Sequence[int] = ()) -> None:
        """Only one thread may send at a time. Raises OSError: a ConnectionError if the peer is gone."""
        if sys.platform == "win32":
            try:
                handles = array.array("Q", (duplicate_handle_into(fd, self._peer_pid) for fd in descriptors))
            except OSError as error:
                raise BrokenPipeError(error.strerror) from None
            self.sock.sendall(_ENVELOPE.pack(len(data), len(handles)) + handles.tobytes() + data)
        else:
            sent_bytes = socket.send_fds(self.sock, [data], descriptors) if descriptors else 0
            if sent_bytes < len(data):
                self.sock.sendall(memoryview(data)[sent_bytes:])

    def receive(self, *, wait: bool = True) -> tuple[bytes, list[int]]:
        """Reads once, and returns what has arrived, which may be nothing. The caller closes the descriptors. Raises
        OSError: a ConnectionError if the peer is gone."""
        if sys.platform == "win32":
            if wait or wait_readable([self.sock.fileno()], 0):
                self._envelopes += _raise_if_empty(self.sock.recv(_RECV_BYTES))
            return self._open_envelopes()
        else:
            flags = getattr(socket, "MSG_CMSG_CLOEXEC", 0) | (0 if wait else socket.MSG_DONTWAIT)
            descriptors = array.array("i")
            with suppress(BlockingIOError):
                data, ancillary, _, _ = self.sock.recvmsg(_RECV_BYTES, socket.CMSG_SPACE(_MAX_DESCRIPTORS * 4), flags)
                for level, kind, payload in ancillary:
                    if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                        descriptors.frombytes(payload[: len(payload) // 4 * 4])
                return _raise_if_empty(data), descriptors.tolist()
            return b"", []

    def deliver_before_exit(self) -> None:
        """Waits until the peer has read everything, and has closed its end. When a process exits, Windows resets its
        connections, and the peers lose what they have not read."""
        if sys.platform == "win32":
            with suppress(OSError):
                self.sock.shutdown(socket.SHUT_WR)
                self.sock.settimeout(_DELIVERY_TIMEOUT_S)
                while self.sock.recv(_RECV_BYTES):
                    pass

    if sys.platform == "win32":

        def _open_envelopes(self) -> tuple[bytes, list[int]]:
            data = b""
            descriptors = list[int]()
            while len(self._envelopes) >= _ENVELOPE.size:
                size_bytes, count = _ENVELOPE.unpack_from(self._envelopes)
                start = _ENVELOPE.size + 8 * count
                if len(self._envelopes) < start + size_bytes:
                    break
                descriptors += map(fd_from_handle, array.array("Q", self._envelopes[_ENVELOPE.size : start]))
                data += self._envelopes[start : start + size_bytes]
                del self._envelopes[: start + size_bytes]
            return data, descriptors


def _raise_if_empty(data: bytes) -> bytes:
    if not data:
        raise ConnectionResetError("the peer has closed the connection")
    return data
