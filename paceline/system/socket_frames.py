"""Sends and receives messages on a blocking stream socket. A frame is the message's length in 8 bytes, then the
message."""

from __future__ import annotations

import socket
import struct

_LENGTH = struct.Struct("<Q")
_SINGLE_SEND_BYTES = 1 << 16  # a smaller message is sent together with its length prefix, in one system call


def send_frame(sock: socket.socket, data: bytes) -> None:
    """Sends a message. Only one thread may send at a time. Raises OSError."""
    if len(data) < _SINGLE_SEND_BYTES:
        sock.sendall(_LENGTH.pack(len(data)) + data)
    else:
        sock.sendall(_LENGTH.pack(len(data)))
        sock.sendall(data)


def receive_frame(sock: socket.socket, max_bytes: int | None = None) -> bytearray:
    """Blocks until a whole message has arrived. Raises OSError: a ConnectionError if the peer has closed the
    connection, or announces more than ``max_bytes``."""
    (size_bytes,) = _LENGTH.unpack(_receive_exactly(sock, _LENGTH.size))
    if max_bytes is not None and size_bytes > max_bytes:
        raise ConnectionError(f"a message of {size_bytes} bytes was announced")
    return _receive_exactly(sock, size_bytes)


def _receive_exactly(sock: socket.socket, size_bytes: int) -> bytearray:
    data = bytearray(size_bytes)
    remaining = memoryview(data)
    while remaining:
        if not (count := sock.recv_into(remaining)):
            raise ConnectionError("the connection was closed")
        remaining = remaining[count:]
    return data
