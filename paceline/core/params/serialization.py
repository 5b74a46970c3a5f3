"""Converts the results of ``packing.pack`` to bytes and back, without pickle."""

from __future__ import annotations

from typing import Any

import msgspec
import torch
from torch.utils import _pytree as pytree

from paceline.core.params.c_calls import view_as_array
from paceline.core.params.packing import TensorsByKey, bytes_to_tensor, unpack

# A document, and (dtype, shape, bytes) of its tensors.
_EncodedDocument = tuple[Any, dict[str, tuple[str, list[int], bytes]]]


def serialize(document: Any, tensors: TensorsByKey) -> bytes:
    """Encodes the document and tensors from ``pack`` as bytes. The tensors must be dense."""
    encoded = {key: (str(tensor.dtype), list(tensor.shape), _view_bytes(tensor)) for key, tensor in tensors.items()}
    return msgspec.msgpack.encode((document, encoded))


def _view_bytes(tensor: torch.Tensor) -> memoryview:
    return view_as_array(tensor.cpu().contiguous().view(-1).view(torch.uint8)).data


def deserialize(data: bytes, device: torch.device | None = None) -> Any:
    """Returns the value that was packed, with its tensors on ``device`` (default: the CPU)."""
    document, encoded = msgspec.msgpack.decode(data, type=_EncodedDocument)
    tensors = {
        key: bytes_to_tensor(values).view(getattr(torch, dtype.removeprefix("torch."))).view(shape)
        for key, (dtype, shape, values) in encoded.items()
    }
    value = unpack(document, tensors)
    return value if device is None else pytree.tree_map_only(torch.Tensor, lambda tensor: tensor.to(device), value)
