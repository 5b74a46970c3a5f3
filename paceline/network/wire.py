"""Encodes frames between hosts: a fixed header, one message as msgpack, then the payload as it is in memory.

    magic "PCLK" | kind u8 | flags u8 | 0 u16 | body bytes u32 | CRC-32 of the body u32 | payload bytes u64
    | number u64 | acknowledged u64 | sum of the payload u64 | CRC-32 of all before it u32 | body | payload

The header's checksum and limits are checked before its lengths are used. The payload has a checksum only without TLS:
TCP's own checksum has 16 bits, and misses some damage.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from paceline.protocol.frame import FrameError

MAGIC = b"PCLK"
MAX_BODY = 16 * 2**20  # limit in bytes of an encoded message; enough to describe a model with 40,000 parameter tensors
MAX_PAYLOAD = 16 * 2**20
_HEADER = struct.Struct("<4sBBHIIQQQQI")
_CRC_BYTES = 4
HEADER_BYTES = _HEADER.size
# The checksum reads the payload as a matrix with this many 64-bit columns, and sums each column. The number is prime,
# so that errors repeating every 4 KiB fall into different columns.
_COLUMNS = 509
_FEW_ROWS = 4  # payloads shorter than this many rows of _COLUMNS 64-bit words get a plain CRC-32 as their checksum
_BUFFER_BYTES = 4096  # size of the read buffer for headers and messages; a larger one would copy more of each payload

MESSAGE, PULSE, BYE = 1, 2, 3  # frame types; PULSE is a heartbeat that carries an acknowledgement
ANSWER, SUMMED = 1, 2  # a frame's flags. ANSWER: acknowledge it soon. SUMMED: its payload has a checksum.


class Header(NamedTuple):
    kind: int
    flags: int
    body_bytes: int
    body_crc: int
    payload_bytes: int
    number: int
    acknowledged: int
    sum: int


def check_sizes(body_bytes: int, payload_bytes: int) -> None:
    if body_bytes > MAX_BODY:
        raise FrameError(f"a message of {body_bytes} bytes is over the limit of {MAX_BODY}")
    if payload_bytes > MAX_PAYLOAD:
        raise FrameError(f"a payload of {payload_bytes} bytes is over the limit of {MAX_PAYLOAD}")


def encode(
    kind: int,
    flags: int,
    number: int,
    acknowledged: int,
    body: bytes = b"",
    payload_bytes: int = 0,
    payload_sum: int = 0,
) -> bytes:
    """Returns the frame's header and body. Raises FrameError if they are too large."""
    check_sizes(len(body), payload_bytes)
    sizes = len(body), zlib.crc32(body), payload_bytes
    head = _HEADER.pack(MAGIC, kind, flags, 0, *sizes, number, acknowledged, payload_sum, 0)[:-_CRC_BYTES]
    return head + zlib.crc32(head).to_bytes(_CRC_BYTES, "little") + body


def decode_header(data: bytes | memoryview) -> Header:
    """Decodes ``HEADER_BYTES`` bytes. Raises FrameError if they are damaged, beyond a limit, or not from paceline."""
    magic, kind, flags, zero, body, body_crc, payload, number, acknowledged, total, crc = _HEADER.unpack(data)
    if magic != MAGIC:
        raise FrameError(f"a frame begins with {magic!r}, not {MAGIC!r}: the peer is not paceline, or bytes were lost")
    if crc != zlib.crc32(data[:-_CRC_BYTES]):
        raise FrameError("a frame's header is damaged: its checksum is wrong")
    check_sizes(body, payload)
    if kind not in (MESSAGE, PULSE, BYE) or flags & ~(ANSWER | SUMMED) or zero:
        raise FrameError(f"unknown frame: kind {kind}, flags {flags} and {zero}")
    if kind != MESSAGE and (body or payload or number):
        raise FrameError(f"a frame of kind {kind} cannot have a message")
    if kind == MESSAGE and not number:
        raise FrameError("a message has number 0; the first message has number 1")
    return Header(kind, flags, body, body_crc, payload, number, acknowledged, total)


def check_body(header: Header, body: bytes | bytearray | memoryview) -> None:
    if zlib.crc32(body) != header.body_crc:
        raise FrameError("a message is damaged: its checksum is wrong")


def check_payload(header: Header, found: int) -> None:
    if header.flags & SUMMED and found != header.sum:
        raise FrameError(f"a payload of {header.payload_bytes} bytes is damaged: its checksum is wrong")


def decode_body(decoder: msgspec.msgpack.Decoder[Any], body: bytes | bytearray | memoryview) -> Any:
    """Raises FrameError if the body is not a valid message."""
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise FrameError(f"a message cannot be decoded: {error}") from None


def summed(payload: memoryview) -> int:
    """Returns a checksum of the payload. For large payloads it is ten times as fast as the CRC-32 of all bytes.

    Reads the payload as a matrix of 64-bit integers, and returns the CRC-32 of the column sums. A single flipped bit
    always changes the checksum. Two flipped bits in different columns go unnoticed once in 2^32 times.
    """
    import numpy

    rows, rest = divmod(len(payload), 8 * _COLUMNS)
    if rows < _FEW_ROWS:
        return zlib.crc32(payload)
    words = numpy.frombuffer(payload, numpy.uint64, rows * _COLUMNS).reshape(rows, _COLUMNS)
    return zlib.crc32(payload[len(payload) - rest :], zlib.crc32(numpy.add.reduce(words, axis=0)))


class Stream:
    """Reads headers and messages through a buffer, and payloads directly into their destination.

    ``receive_into(memory)`` stores received bytes, and returns their number, 0 at the end of the stream. It may wait
    for many bytes if ``memory`` is larger than _BUFFER_BYTES, since ``Stream`` will fill all of it.
    """

    def __init__(self, receive_into: Callable[[memoryview], int]) -> None:
        self._receive_into = receive_into
        self._buffer = memoryview(bytearray(_BUFFER_BYTES))
        self._start = self._stop = 0

    def read(self, count: int) -> memoryview:
        """Returns the next ``count`` bytes, valid until the next call. Raises EOFError."""
        if count > _BUFFER_BYTES:
            body = memoryview(bytearray(count))
            self.take_into(body)
            return body
        if self._stop - self._start < count:
            left = bytes(self._buffer[self._start : self._stop])
            self._buffer[: len(left)] = left
            self._start, self._stop = 0, len(left)
            while self._stop < count:
                self._stop += self._received(self._buffer[self._stop :])
        self._start += count
        return self._buffer[self._start - count : self._start]

    def take_into(self, view: memoryview) -> None:
        done = min(self._stop - self._start, len(view))
        view[:done] = self._buffer[self._start : self._start + done]
        self._start += done
        while done < len(view):
            done += self._received(view[done:])

    def _received(self, view: memoryview) -> int:
        count = self._receive_into(view)
        if not count:
            raise EOFError("the peer has closed the connection")
        return count
