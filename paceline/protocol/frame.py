"""Encodes messages as bytes for a socket, and decodes them. Each message becomes one *frame*:

magic "PCLN" | version u16 | number of file descriptors u16 | length u32 | the message as msgpack
"""

from __future__ import annotations

import struct

import msgspec

from paceline.protocol import messages

MAGIC = b"PCLN"
PROTOCOL_VERSION = 1
MAX_BODY_BYTES = 64 * 2**20
_HEADER = struct.Struct("<4sHHI")
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(messages.AnyMessage)


class FrameError(Exception):
    """The bytes are not a valid frame. The connection cannot be used any more."""


def encode(message: messages.AnyMessage, num_descriptors: int = 0) -> bytes:
    """Returns the frame of a message that is sent with this number of file descriptors. Raises FrameError."""
    body = _encoder.encode(message)
    if len(body) > MAX_BODY_BYTES:
        raise FrameError(f"a {type(message).__name__} of {len(body)} bytes is over the limit of {MAX_BODY_BYTES}")
    return _HEADER.pack(MAGIC, PROTOCOL_VERSION, num_descriptors, len(body)) + body


def decode(frame: bytes) -> tuple[messages.AnyMessage, int]:
    """Returns the message in ``frame`` and its number of file descriptors. Raises FrameError."""
    decoded = FrameDecoder().feed(frame)
    if len(decoded) != 1:
        raise FrameError(f"expected one frame, got {len(decoded)}")
    return decoded[0]


class FrameDecoder:
    """Decodes messages from a stream of bytes that arrives in pieces of any size."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[tuple[messages.AnyMessage, int]]:
        """Returns the messages that ``data`` completes, each with its number of file descriptors. Raises FrameError."""
        self._buffer += data
        decoded: list[tuple[messages.AnyMessage, int]] = []
        start = 0
        while len(self._buffer) - start >= _HEADER.size:
            magic, version, num_descriptors, length = _HEADER.unpack_from(self._buffer, start)
            if magic != MAGIC:
                raise FrameError(f"a frame begins with {magic!r}, not {MAGIC!r}: the peer is not paceline")
            if version != PROTOCOL_VERSION:
                raise FrameError(f"the peer speaks version {version} of the protocol, this is {PROTOCOL_VERSION}")
            if length > MAX_BODY_BYTES:
                raise FrameError(f"a frame claims {length} bytes; the limit is {MAX_BODY_BYTES}")
            stop = start + _HEADER.size + length
            if len(self._buffer) < stop:
                break
            try:
                message = _decoder.decode(memoryview(self._buffer)[start + _HEADER.size : stop])
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                raise FrameError(f"a frame has an invalid message: {error}") from None
            decoded.append((message, num_descriptors))
            start = stop
        del self._buffer[:start]
        return decoded
