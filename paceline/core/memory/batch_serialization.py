"""Encodes a batch as bytes without pickle: tensors, arrays, numbers and text in tuples, lists and dicts.

    length of the header u32 | header: msgpack of (structure, [(dtype, shape)]) | the tensors' bytes, in order

The structure is the batch, with [kind, ...] in place of each tuple, list, dict, array and tensor.
"""

from __future__ import annotations

import math
import struct
from contextlib import suppress
from typing import Any

import msgspec
import numpy as np
import torch

from paceline.core.params.c_calls import view_as_array
from paceline.core.params.flat_layout import DTYPES_BY_NAME, dtype_name
from paceline.errors import ConfigError

_HEADER_LENGTH = struct.Struct("<I")
_MAX_DEPTH = 16
_EMPTY_TENSOR = torch.empty(0, dtype=torch.uint8, device="cpu")
_PLAIN_TYPES = (bool, int, float, str, bytes, type(None))


def encode_batch(batch: Any) -> bytes:
    """Encodes a batch. Raises ConfigError if the batch has a value of an unsupported type."""
    tensors: list[tuple[str, tuple[int, ...], bytes]] = []
    structure = _pack(batch, tensors, 0)
    header = msgspec.msgpack.encode((structure, [(dtype, shape) for dtype, shape, _ in tensors]))
    return b"".join([_HEADER_LENGTH.pack(len(header)), header, *(data for _, _, data in tensors)])


def decode_batch(data: bytes | bytearray) -> Any:
    """Returns the batch, with copies of its tensors. Raises ValueError if ``data`` is not from ``encode_batch``."""
    if len(data) < _HEADER_LENGTH.size or len(data) < _HEADER_LENGTH.size + _HEADER_LENGTH.unpack_from(data)[0]:
        raise ValueError("an encoded batch is cut off within its header")
    start = _HEADER_LENGTH.size + _HEADER_LENGTH.unpack_from(data)[0]
    try:
        structure, tensor_specs = msgspec.msgpack.decode(
            memoryview(data)[_HEADER_LENGTH.size : start], type=tuple[Any, list[tuple[str, tuple[int, ...]]]]
        )
    except (msgspec.DecodeError, TypeError) as error:  # TypeError: msgspec 0.19 got a mapping with unhashable keys
        raise ValueError(f"an encoded batch has an invalid header: {error}") from None
    tensors = []
    for name, shape in tensor_specs:
        dtype = DTYPES_BY_NAME.get(name)
        count = math.prod(shape) if all(0 <= size < 2**40 for size in shape) else -1
        if dtype is None or not 0 <= count <= (len(data) - start) // dtype.itemsize:
            raise ValueError(f"an encoded batch claims a tensor of {name} {shape}, which its bytes do not hold")
        size = count * dtype.itemsize
        # Copies bytes, not values: torch 2.13 crashes when it copies complex numbers from an odd address.
        raw = torch.frombuffer(data, dtype=torch.uint8, count=size, offset=start).clone() if size else _EMPTY_TENSOR
        tensors.append(raw.view(dtype).view(shape))
        start += size
    return _unpack(structure, tensors, 0)


def _pack(value: Any, tensors: list[tuple[str, tuple[int, ...], bytes]], depth: int) -> Any:
    if isinstance(value, np.ndarray | np.generic):
        return ["a", _pack(torch.as_tensor(np.asarray(value), device="cpu"), tensors, depth)]
    if isinstance(value, torch.Tensor):
        flat = value.detach().cpu().contiguous()
        data = view_as_array(flat.reshape(-1).view(torch.uint8)).tobytes() if flat.numel() else b""
        tensors.append((dtype_name(value.dtype, "a tensor of the batch"), tuple(value.shape), data))
        return ["T", len(tensors) - 1]
    if type(value) in _PLAIN_TYPES:
        return value
    if depth < _MAX_DEPTH and type(value) in (tuple, list):
        return ["t" if type(value) is tuple else "l", *(_pack(item, tensors, depth + 1) for item in value)]
    if depth < _MAX_DEPTH and type(value) is dict:
        return ["d", *((_pack(k, tensors, depth + 1), _pack(v, tensors, depth + 1)) for k, v in value.items())]
    raise ConfigError(
        f"a batch has a value of type {type(value).__name__}, which --data served cannot send to other workers",
        why="batches may consist of tensors, arrays, numbers and text, in tuples, lists and dicts",
        fix="convert the value in a collate_fn: DataLoader(..., collate_fn=...); or run without --data served",
    )


def _unpack(value: Any, tensors: list[torch.Tensor], depth: int) -> Any:
    if type(value) in _PLAIN_TYPES:
        return value
    match value:
        case ["a", ["T", int(index)]] if 0 <= index < len(tensors) and tensors[index].dtype is not torch.bfloat16:
            return tensors[index].numpy()
        case ["T", int(index)] if 0 <= index < len(tensors):
            return tensors[index]
        case ["t", *items]:
            return tuple(_unpack(item, tensors, depth + 1) for item in items)
        case ["l", *items]:
            return [_unpack(item, tensors, depth + 1) for item in items]
        case ["d", *items] if all(isinstance(item, list) and len(item) == 2 for item in items):
            pairs = [(_unpack(k, tensors, depth + 1), _unpack(v, tensors, depth + 1)) for k, v in items]
            with suppress(TypeError):  # a dict key that cannot be hashed
                return dict(pairs)
    raise ValueError(f"an encoded batch has an unknown structure: {value!r:.60}")
