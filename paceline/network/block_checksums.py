"""Compares a tensor with a peer's copy block by block, so that only the blocks that differ need to be sent.

A checksum is the SHA-256 of all bytes of a block. No function here copies the data.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import numpy as np

MIN_BLOCK_BYTES = 1 << 16  # smaller tensors are not worth the round trip of a comparison
_MAX_BLOCKS = 1024  # limits the size of a message with checksums
_CHECKSUM_OF_ZEROS = b""


def block_checksums(data: memoryview) -> list[bytes]:
    return [_checksum(data[start:stop]) for start, stop in _split_into_blocks(len(data))]


def find_differing_blocks(data: memoryview, peer_checksums: Sequence[bytes]) -> list[tuple[int, int]]:
    """Returns the byte ranges in which ``data`` differs from the peer's copy. Raises ValueError for a wrong number of
    checksums."""
    return [
        (start, stop)
        for (start, stop), checksum in zip(_split_into_blocks(len(data)), peer_checksums, strict=True)
        if _checksum(data[start:stop]) != checksum
    ]


def find_nonzero_blocks(data: memoryview) -> list[tuple[int, int]]:
    """Returns the byte ranges in which ``data`` differs from newly allocated memory."""
    return [(start, stop) for start, stop in _split_into_blocks(len(data)) if not _is_zero(data[start:stop])]


def _checksum(data: memoryview) -> bytes:
    return _CHECKSUM_OF_ZEROS if _is_zero(data) else hashlib.sha256(data).digest()


def _is_zero(data: memoryview) -> bool:
    return not any(data[:64]) and not np.frombuffer(data, np.uint8).max(initial=0)


def _split_into_blocks(size_bytes: int) -> list[tuple[int, int]]:
    block_bytes = max(MIN_BLOCK_BYTES, -(-size_bytes // _MAX_BLOCKS))
    return [(start, min(start + block_bytes, size_bytes)) for start in range(0, size_bytes, block_bytes)]
