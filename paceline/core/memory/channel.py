"""Sends messages and file descriptors over a Unix socket.

A message of more than 32 KB is written to a memfd, whose descriptor is sent in a ``OversizedMessageStub``. So a sender
does not have to wait for a slow reader.
"""

from __future__ import annotations

import array
import contextlib
import os
import socket
import threading
from collections import deque

from paceline.protocol import messages
from paceline.protocol.frame import MAX_BODY_BYTES, FrameDecoder, FrameError, decode, encode
from paceline.system.system_calls import memfd_create

_RECV_BYTES = 1 << 16
_MAX_DESCRIPTORS = 17  # 16 for a message, and one for the memfd of a long message
_MAX_INLINE_BYTES = 1 << 15


class ChannelClosedError(Exception):
    """The other process has closed its end or has died."""


class Channel:
    """One end of a connection for messages. Any thread may send; only one thread at a time may receive."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._send_lock = threading.RLock()  # a signal handler may send too
        self._decoder = FrameDecoder()
        self._received_messages: deque[tuple[messages.AnyMessage, int]] = deque()
        self._received_fds: deque[int] = deque()

    @staticmethod
    def pair() -> tuple[Channel, Channel]:
        first, second = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        return Channel(first), Channel(second)

    def fileno(self) -> int:
        return self._sock.fileno()

    def close(self) -> None:
        self._sock.close()
        while self._received_fds:
            os.close(self._received_fds.popleft())

    def send(self, message: messages.AnyMessage, descriptors: tuple[int, ...] = ()) -> None:
        """Sends a message and copies of file descriptors. Blocks while the socket's buffer is full. Raises
        ChannelClosedError."""
        data = encode(message, len(descriptors))
        if len(data) <= _MAX_INLINE_BYTES:
            self._send_bytes(data, descriptors)
            return
        with os.fdopen(memfd_create("paceline-letter"), "wb") as memfd:
            memfd.write(data)
            memfd.flush()
            self._send_bytes(
                encode(messages.OversizedMessageStub(len(data)), 1 + len(descriptors)), (memfd.fileno(), *descriptors)
            )

    def _send_bytes(self, data: bytes, descriptors: tuple[int, ...]) -> None:
        try:
            sent = 0
            with self._send_lock:
                if descriptors:
                    rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))
                    sent = self._sock.sendmsg([data], [rights])
                if sent < len(data):
                    self._sock.sendall(memoryview(data)[sent:])
        except (BrokenPipeError, ConnectionResetError):
            raise ChannelClosedError("the peer is gone") from None

    def receive(self) -> tuple[messages.AnyMessage, tuple[int, ...]]:
        """Waits for a message. Returns the message and its file descriptors, which the caller closes. Raises
        ChannelClosedError."""
        while not self._received_messages:
            self._read_socket()
        return self._pop_message()

    def receive_available(self) -> list[tuple[messages.AnyMessage, tuple[int, ...]]]:
        """Returns the messages that have arrived completely, after at most one read. Never blocks. Raises
        ChannelClosedError."""
        if not self._received_messages:
            with contextlib.suppress(BlockingIOError):
                self._read_socket(socket.MSG_DONTWAIT)
        return [self._pop_message() for _ in range(len(self._received_messages))]

    def _pop_message(self) -> tuple[messages.AnyMessage, tuple[int, ...]]:
        message, count = self._received_messages.popleft()
        if count > len(self._received_fds):
            raise FrameError(f"{type(message).__name__} claims {count} descriptors, {len(self._received_fds)} came")
        descriptors = tuple(self._received_fds.popleft() for _ in range(count))
        if isinstance(message, messages.OversizedMessageStub):
            return _read_long_message(message, descriptors), descriptors[1:]
        return message, descriptors

    def _read_socket(self, flags: int = 0) -> None:
        space = socket.CMSG_SPACE(_MAX_DESCRIPTORS * 4)
        try:
            data, ancillary, _, _ = self._sock.recvmsg(_RECV_BYTES, space, socket.MSG_CMSG_CLOEXEC | flags)
        except ConnectionResetError:
            data = b""
            ancillary = []
        for level, kind, payload in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                self._received_fds.extend(array.array("i", payload[: len(payload) // 4 * 4]))
        if not data:
            raise ChannelClosedError("the peer has closed the channel")
        self._received_messages.extend(self._decoder.feed(data))


def _read_long_message(header: messages.OversizedMessageStub, descriptors: tuple[int, ...]) -> messages.AnyMessage:
    """Reads a long message from the memfd in ``descriptors[0]``, and closes the memfd."""
    if not descriptors or header.size_bytes > 2 * MAX_BODY_BYTES:
        raise FrameError(f"invalid long message: {header.size_bytes} bytes, {len(descriptors)} file descriptors")
    try:
        frame = os.pread(descriptors[0], header.size_bytes, 0)
    finally:
        os.close(descriptors[0])
    content, count = decode(frame)
    if count != len(descriptors) - 1:
        raise FrameError(f"{type(content).__name__} claims {count} descriptors, {len(descriptors) - 1} came")
    return content
