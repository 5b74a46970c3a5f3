"""Converts any ``state_dict`` to a JSON document and tensors, and back, without pickle.

Values that JSON cannot express become a dict with the key "$": ``{"$": "tensor", "key": k}`` refers to the tensor with
key k. Tuples, and dicts with keys other than strings, are stored in this way, too.
"""

from __future__ import annotations

import base64
import math
from collections import Counter, OrderedDict, defaultdict, deque
from typing import Any

import numpy as np
import torch

from paceline.errors import ConfigError

Tensors = dict[str, torch.Tensor]
_MARK = "$"


def pack(value: Any, tensors: Tensors, where: str) -> Any:
    """Returns ``value`` as a JSON document. Its tensors are added to ``tensors`` without a copy, under keys that begin
    with ``where``. Raises ConfigError for anything but numbers, text, bytes, lists, tuples, dicts, tensors and arrays.
    """
    match value:
        case None | bool():
            return value
        # Subclasses become plain values, since msgspec encodes no others: ``np.cos`` returns a subclass of float.
        case str():
            return str.__str__(value)
        case float() if not math.isfinite(value):
            return {_MARK: "float", "is": repr(float(value))}
        case int() if not -(2**63) <= value < 2**63:
            return {_MARK: "int", "is": str(int(value))}
        case int():
            return int(value)
        case float():
            return float(value)
        case bytes():
            return {_MARK: "bytes", "is": base64.b85encode(value).decode()}
        case torch.Tensor():
            tensors[where] = value.detach()
            return {_MARK: "tensor", "key": where}
        case np.generic():
            return pack(value.item(), tensors, where)
        case np.ndarray() if value.dtype.kind in "biuf":
            tensors[where] = torch.from_numpy(np.ascontiguousarray(value).view(_supported(value.dtype)))
            return {_MARK: "array", "key": where, "dtype": value.dtype.str}
        case list():
            return [pack(item, tensors, f"{where}.{place}") for place, item in enumerate(value)]
        case deque():
            return {_MARK: "deque", "is": pack(list(value), tensors, where), "most": value.maxlen}
        case tuple():
            return {_MARK: "tuple", "is": pack(list(value), tensors, where)}
        case Counter():
            return {_MARK: "counter", "is": pack(dict(value), tensors, where)}
        case dict() | OrderedDict() | defaultdict():
            if all(isinstance(key, str) and key != _MARK for key in value):
                return {str.__str__(key): pack(item, tensors, f"{where}.{key}") for key, item in value.items()}
            pairs = [
                [pack(key, tensors, f"{where}.{place}.key"), pack(item, tensors, f"{where}.{place}")]
                for place, (key, item) in enumerate(value.items())
            ]
            return {_MARK: "pairs", "is": pairs}
    kind = type(value)
    raise ConfigError(
        f"{where} is a {kind.__module__}.{kind.__qualname__}, which a checkpoint cannot hold",
        why="checkpoints hold only numbers, text, lists, dicts and tensors, so that loading one never runs code",
        fix="return only such values from state_dict()",
    )


def unpack(document: Any, tensors: Tensors) -> Any:
    """Returns the value that ``pack`` has converted, with copies of its tensors."""
    match document:
        case list():
            return [unpack(item, tensors) for item in document]
        case {"$": "float", "is": str(text)}:
            return float(text)
        case {"$": "int", "is": str(text)}:
            return int(text)
        case {"$": "bytes", "is": str(text)}:
            return base64.b85decode(text)
        case {"$": "tensor", "key": str(key)}:
            return tensors[key].clone()
        case {"$": "array", "key": str(key), "dtype": str(dtype)}:
            return tensors[key].numpy().copy().view(_dtype(dtype))
        case {"$": "tuple", "is": list(items)}:
            return tuple(unpack(item, tensors) for item in items)
        case {"$": "deque", "is": list(items), "most": int() | None as most}:
            return deque(unpack(items, tensors), most)
        case {"$": "counter", "is": dict(counts)}:
            return Counter(unpack(counts, tensors))
        case {"$": "pairs", "is": list(pairs)}:
            return {unpack(key, tensors): unpack(item, tensors) for key, item in pairs}
        case dict():
            return {key: unpack(item, tensors) for key, item in document.items()}
    return document


def tensor_of(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8) if data else torch.zeros(0, dtype=torch.uint8)


def _dtype(name: str) -> np.dtype[Any]:
    """Returns an array's dtype by name. Raises ValueError or TypeError for a dtype that ``pack`` does not write."""
    dtype = np.dtype(name)
    if dtype.kind not in "biuf":
        raise ValueError(f"{name!r} is not a dtype of packed arrays")
    return dtype


def _supported(dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Returns a dtype of the same size that torch supports, to store a numpy array as a tensor."""
    if dtype.kind == "f" or dtype == np.bool_:
        return dtype.newbyteorder("=")
    return np.dtype(f"i{dtype.itemsize}") if dtype.itemsize > 1 else np.dtype("u1")
