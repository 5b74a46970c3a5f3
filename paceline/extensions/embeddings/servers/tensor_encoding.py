"""Converts between tensors and the bytes in the messages of embedding servers."""

from __future__ import annotations

import torch
from torch import Tensor

from paceline.errors import ConfigError
from paceline.extensions.embeddings.servers.embedding_messages import Bytes


def tensor_to_bytes(tensor: Tensor) -> Bytes:
    """Returns the tensor's bytes, without a copy if it is contiguous."""
    if not tensor.numel():
        return b""
    array = (tensor.view(torch.int16) if tensor.dtype is torch.bfloat16 else tensor).numpy()  # numpy has no bfloat16
    return array.ravel().data.cast("B")


def bytes_to_tensor(data: Bytes, dtype: torch.dtype, *shape: int) -> Tensor:
    """Returns a view of ``data``; without ``shape``, a vector. Raises ConfigError if the size does not fit."""
    try:
        flat = torch.frombuffer(data, dtype=dtype) if data else torch.empty(0, dtype=dtype)
        return flat.view(shape) if shape else flat
    except (ValueError, RuntimeError):
        raise ConfigError(f"received {len(data)} bytes for rows; expected {dtype} of shape {list(shape)}") from None
