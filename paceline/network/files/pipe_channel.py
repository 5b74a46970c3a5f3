"""Carries the file service over a pair of pipes, such as the standard input and output of ssh.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from contextlib import suppress
from typing import IO

from paceline.network.files.file_protocol import FileTransferError

_GREETING = b"paceline: answer\n"
_MAX_LOGIN_LINES = 10_000
_FRAME_HEADER = struct.Struct("!I")  # the frame's length in bytes
_MAX_FRAME_BYTES = 64 << 20


class PipeChannel:
    """Sends and receives frames of bytes; used at both ends. Reading raises EOFError once the peer has closed."""

    def __init__(self, reader: IO[bytes], writer: IO[bytes]) -> None:
        self._reader = reader
        self._writer = writer

    def send_greeting(self) -> None:
        """Marks the end of what login scripts have printed."""
        self._writer.write(b"\n" + _GREETING)
        self._writer.flush()

    def wait_for_greeting(self) -> None:
        for _ in range(_MAX_LOGIN_LINES):
            line = self._reader.readline(4096)
            if line == _GREETING:
                return
            if not line:
                raise EOFError("the connection was closed")
        raise FileTransferError("a login script keeps printing text")

    def send(self, frame: bytes) -> None:
        self._writer.write(_FRAME_HEADER.pack(len(frame)) + frame)
        self._writer.flush()

    def receive(self) -> bytes:
        (size_bytes,) = _FRAME_HEADER.unpack(self._read_exactly(_FRAME_HEADER.size))
        if size_bytes > _MAX_FRAME_BYTES:
            raise FileTransferError(f"a message of {size_bytes:,} bytes is too long")
        return self._read_exactly(size_bytes)

    def send_heartbeat(self) -> None:
        """Shows that this end is still working."""
        self.send(b"")

    def receive_after_heartbeats(self) -> bytes:
        return next(filter(None, iter(self.receive, None)))

    def serve(self, answer: Callable[[bytes], bytes]) -> None:
        """Answers requests until the peer closes the pipe."""
        with suppress(EOFError, ConnectionError):
            while True:
                self.send(answer(self.receive()))

    def _read_exactly(self, size_bytes: int) -> bytes:
        data = self._reader.read(size_bytes)
        if len(data) < size_bytes:
            raise EOFError("the connection was closed")
        return data
