"""Turns an approximate copy of float32 parameters into the exact one, with fewer bytes than the parameters have.

The bits of two close floats, read as integers, differ by a small number, so the upper bytes of the differences are
mostly zero. The first, second, third and fourth bytes are each deflated by themselves. A CRC confirms the result.
"""

from __future__ import annotations

import zlib

import numpy as np
import torch

from paceline.core.params.average import FlatVectors

_CHUNK_NUMEL = 1 << 17  # an answer to the worker's call waits behind at most one chunk
_CRC_BYTES = 4


def split_into_chunks(vectors: FlatVectors) -> list[torch.Tensor]:
    """Returns views of the float32 vectors, in the same order on all hosts. Other vectors are never approximate."""
    compressed = (values for _, values in sorted(vectors.items()) if values.dtype == torch.float32 and len(values))
    return [chunk for values in compressed for chunk in values.split(_CHUNK_NUMEL)]


def encode_difference(exact: torch.Tensor, approximate: torch.Tensor) -> bytes:
    difference = exact.view(torch.int32).numpy() - _view_as_int32(approximate)
    zigzag = (difference << 1) ^ (difference >> 31)  # 0, -1, 1, -2 become 0, 1, 2, 3
    compressor = zlib.compressobj(1, strategy=zlib.Z_RLE)
    planes = zigzag.view(np.uint8).reshape(-1, 4).T
    data = b"".join(compressor.compress(plane.tobytes()) + compressor.flush(zlib.Z_BLOCK) for plane in planes)
    return _crc(exact.numpy()) + data + compressor.flush()


def apply_difference(data: bytes, values: torch.Tensor) -> bool:
    """Makes the approximate ``values`` exact. Returns False, and changes nothing, if ``data`` is damaged or was encoded
    for other values. Never decompresses more bytes than ``values`` has."""
    try:
        planes = np.frombuffer(zlib.decompressobj().decompress(data[_CRC_BYTES:], values.nbytes), np.uint8)
        zigzag = np.ascontiguousarray(planes.reshape(4, len(values)).T).view(np.uint32).ravel()
    except (zlib.error, ValueError):
        return False
    exact = _view_as_int32(values) + ((zigzag >> 1) ^ -(zigzag & 1)).view(np.int32)
    if _crc(exact) != data[:_CRC_BYTES]:
        return False
    values.view(torch.int32).copy_(torch.from_numpy(exact))
    return True


def _view_as_int32(approximate: torch.Tensor) -> np.ndarray:
    return (approximate + 0.0).view(torch.int32).numpy()  # the sum turns -0.0 into 0.0; the two hosts may differ there


def _crc(values: np.ndarray) -> bytes:
    return zlib.crc32(values.data).to_bytes(_CRC_BYTES)
