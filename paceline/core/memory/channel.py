"""Sends messages and file descriptors over a Unix socket.

A message of more than 32 KB is written to a memfd, whose descriptor is sent in a ``LongMessage``. So a sender does not
have to wait for a slow reader.
"""

from __future__ import annotations

import array
import contextlib
import os
import socket
from collections import deque

from paceline.protocol import messages
from paceline.protocol.frame import MAX_LENGTH, Decoder, FrameError, decode, encode
from paceline.system.system_calls import memfd_create

_CHUNK = 1 << 16
_MAX_DESCRIPTORS = 17  # 16 for a message, and one for the memfd of a long message
_PIECE = 1 << 15


class Closed(Exception):
    """The other process has closed its end or has died."""


class Channel:
    """One end of a connection for messages. Only one thread at a time may use a channel."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._decoder = Decoder()
        self._messages: deque[tuple[messages.AnyMessage, int]] = deque()
        self._descriptors: deque[int] = deque()

    @staticmethod
    def pair() -> tuple[Channel, Channel]:
        left, right = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        return Channel(left), Channel(right)

    def fileno(self) -> int:
        return self._sock.fileno()

    def close(self) -> None:
        self._sock.close()
        while self._descriptors:
            os.close(self._descriptors.popleft())

    def send(self, message: messages.AnyMessage, descriptors: tuple[int, ...] = ()) -> None:
        """Sends a message and copies of file descriptors. Blocks while the socket's buffer is full. Raises Closed."""
        data = encode(message, len(descriptors))
        if len(data) <= _PIECE:
            self._send(data, descriptors)
            return
        with os.fdopen(memfd_create("paceline-letter"), "wb") as letter:
            letter.write(data)
            letter.flush()
            self._send(encode(messages.LongMessage(len(data)), 1 + len(descriptors)), (letter.fileno(), *descriptors))

    def _send(self, data: bytes, descriptors: tuple[int, ...]) -> None:
        try:
            sent = 0
            if descriptors:
                rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))
                sent = self._sock.sendmsg([data], [rights])
            if sent < len(data):
                self._sock.sendall(memoryview(data)[sent:])
        except (BrokenPipeError, ConnectionResetError):
            raise Closed("the peer is gone") from None

    def receive(self) -> tuple[messages.AnyMessage, tuple[int, ...]]:
        """Waits for a message. Returns the message and its file descriptors, which the caller closes. Raises Closed."""
        while not self._messages:
            self._read()
        return self._next()

    def drain(self) -> list[tuple[messages.AnyMessage, tuple[int, ...]]]:
        """Returns the messages that have arrived completely, after at most one read. Never blocks. Raises Closed."""
        if not self._messages:
            with contextlib.suppress(BlockingIOError):
                self._read(socket.MSG_DONTWAIT)
        return [self._next() for _ in range(len(self._messages))]

    def _next(self) -> tuple[messages.AnyMessage, tuple[int, ...]]:
        message, count = self._messages.popleft()
        if count > len(self._descriptors):
            raise FrameError(f"{type(message).__name__} claims {count} descriptors, {len(self._descriptors)} came")
        descriptors = tuple(self._descriptors.popleft() for _ in range(count))
        if isinstance(message, messages.LongMessage):
            return _read_letter(message, descriptors), descriptors[1:]
        return message, descriptors

    def _read(self, flags: int = 0) -> None:
        space = socket.CMSG_SPACE(_MAX_DESCRIPTORS * 4)
        try:
            data, extra, _, _ = self._sock.recvmsg(_CHUNK, space, socket.MSG_CMSG_CLOEXEC | flags)
        except ConnectionResetError:
            data, extra = b"", []
        for level, kind, payload in extra:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                self._descriptors.extend(array.array("i", payload[: len(payload) // 4 * 4]))
        if not data:
            raise Closed("the peer has closed the channel")
        self._messages.extend(self._decoder.feed(data))


def _read_letter(letter: messages.LongMessage, descriptors: tuple[int, ...]) -> messages.AnyMessage:
    """Reads a long message from the memfd in ``descriptors[0]``, and closes the memfd."""
    if not descriptors or letter.size_bytes > 2 * MAX_LENGTH:
        raise FrameError(f"a letter of {letter.size_bytes} bytes, with {len(descriptors)} descriptors")
    try:
        frame = os.pread(descriptors[0], letter.size_bytes, 0)
    finally:
        os.close(descriptors[0])
    content, count = decode(frame)
    if count != len(descriptors) - 1:
        raise FrameError(f"{type(content).__name__} claims {count} descriptors, {len(descriptors) - 1} came")
    return content
