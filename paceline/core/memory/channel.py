"""Sends messages and file descriptors to another process of this machine.

A message of more than 32 KB is written to a memfd, whose descriptor is sent in a ``OversizedMessageStub``. So a sender
does not have to wait for a slow reader.
"""

from __future__ import annotations

import os
import socket
import threading
from collections import deque

from paceline.protocol import messages
from paceline.protocol.frame import MAX_BODY_BYTES, FrameDecoder, FrameError, decode, encode
from paceline.system.descriptor_socket import DescriptorSocket, socket_pair
from paceline.system.file_io import read_at
from paceline.system.system_calls import memfd_create

_MAX_INLINE_BYTES = 1 << 15


class ChannelClosedError(Exception):
    """The other process has closed its end or has died."""


class Channel:
    """One end of a connection for messages. Any thread may send; only one thread at a time may receive.

    ``peer_pid``: the process at the other end, which some systems need for sending descriptors.
    """

    def __init__(self, sock: socket.socket, peer_pid: int = 0) -> None:
        self._sock = sock
        self._connection = DescriptorSocket(sock, peer_pid)
        self._send_lock = threading.RLock()  # a signal handler may send too
        self._decoder = FrameDecoder()
        self._received_messages: deque[tuple[messages.AnyMessage, int]] = deque()
        self._received_fds: deque[int] = deque()

    @staticmethod
    def pair() -> tuple[Channel, Channel]:
        first, second = socket_pair()
        return Channel(first, os.getpid()), Channel(second, os.getpid())

    def fileno(self) -> int:
        return self._sock.fileno()

    def deliver_before_exit(self) -> None:
        self._connection.deliver_before_exit()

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
            with self._send_lock:
                self._connection.send(data, descriptors)
        except ConnectionError:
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
            self._read_socket(wait=False)
        return [self._pop_message() for _ in range(len(self._received_messages))]

    def _pop_message(self) -> tuple[messages.AnyMessage, tuple[int, ...]]:
        message, count = self._received_messages.popleft()
        if count > len(self._received_fds):
            raise FrameError(f"{type(message).__name__} claims {count} descriptors, {len(self._received_fds)} came")
        descriptors = tuple(self._received_fds.popleft() for _ in range(count))
        if isinstance(message, messages.OversizedMessageStub):
            return _read_long_message(message, descriptors), descriptors[1:]
        return message, descriptors

    def _read_socket(self, *, wait: bool = True) -> None:
        try:
            data, descriptors = self._connection.receive(wait=wait)
        except ConnectionError:
            raise ChannelClosedError("the peer has closed the channel") from None
        self._received_fds.extend(descriptors)
        self._received_messages.extend(self._decoder.feed(data))


def _read_long_message(header: messages.OversizedMessageStub, descriptors: tuple[int, ...]) -> messages.AnyMessage:
    """Reads a long message from the memfd in ``descriptors[0]``, and closes the memfd."""
    if not descriptors or header.size_bytes > 2 * MAX_BODY_BYTES:
        raise FrameError(f"invalid long message: {header.size_bytes} bytes, {len(descriptors)} file descriptors")
    try:
        frame = read_at(descriptors[0], header.size_bytes, 0)
    finally:
        os.close(descriptors[0])
    content, count = decode(frame)
    if count != len(descriptors) - 1:
        raise FrameError(f"{type(content).__name__} claims {count} descriptors, {len(descriptors) - 1} came")
    return content
