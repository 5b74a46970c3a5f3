"""Computes hashes that show whether workers read the same data, without reading more samples."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Iterator, Sized
from heapq import nsmallest
from itertools import chain, islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

from paceline.core.data.sample_count import values_in

_LOOKS = 64  # how many samples are hashed, and how many values of each sample


def fingerprint(loader: Any) -> int:
    """Returns a 32-bit hash of a loader's data, for checking that all workers have the same data.

    It covers the number of samples, some values of a ``TensorDataset``, some indices of a ``Subset`` or sampler, and
    vocabularies or label maps (dicts from strings to integers). Other differences do not change the hash.
    """
    mark = 0
    parts = [_parts(loader.dataset), _chosen(loader)] if isinstance(loader, DataLoader) else [_parts(loader)]
    for part in chain(*parts):
        mark = zlib.crc32(part, mark)
    return mark


def fingerprint_of_batch(batch: Any) -> int:
    """Returns a hash of the values in a batch; 0 for a batch of unknown type."""
    marks = [_mark(value) for value in islice(values_in(batch), _LOOKS)]
    return zlib.crc32(repr(marks).encode()) if any(marks) else 0


def settings_of(sampler: Any) -> list[object]:
    """Returns a summary of a sampler's attributes, such as its epoch, weights or indices. Comparing two summaries shows
    whether the script has changed the sampler.
    """
    values = getattr(sampler, "__dict__", {"": sampler}).values()
    tensors = [value for value in values if isinstance(value, torch.Tensor)]
    versions = [(id(value), value.is_inference() or value._version) for value in tensors]
    lists = [(len(value), value[:: _stride(len(value))]) for value in values if isinstance(value, list | tuple)]
    numbers = [(length, [one for one in some if isinstance(one, int | float)]) for length, some in lists]
    return [*map(_mark, values), *versions, *numbers]


def _mark(value: Any) -> int:
    match value:
        case torch.Tensor():
            return zlib.crc32(_some(value if value.dim() else value[None]))
        case np.ndarray() if value.dtype != object:
            return zlib.crc32(np.ascontiguousarray(value).tobytes()[: 1 << 16])
        case str() | int() | float() | bytes():
            return zlib.crc32(repr(value).encode())
    return 0


def _parts(data: Any) -> Iterator[bytes]:
    if isinstance(data, Sized):
        with contextlib.suppress(Exception):  # a data set's own ``__len__`` may raise anything
            yield b"%d" % len(data)
    match data:
        case Subset():
            numbers = data.indices
            yield repr([int(numbers[place]) for place in range(0, len(numbers), _stride(len(numbers)))]).encode()
            yield from _parts(data.dataset)
        case ConcatDataset():
            for part in data.datasets:
                yield from _parts(part)
        case TensorDataset():
            for tensor in data.tensors:
                yield repr((tensor.dtype, tuple(tensor.shape))).encode()
                yield _some(tensor)
        case _:
            for value in getattr(data, "__dict__", {}).values():
                if type(value) is dict and all(type(k) is str and type(v) is int for k, v in value.items()):
                    yield repr([(text, value[text]) for text in nsmallest(_LOOKS, value)]).encode()


def _chosen(loader: DataLoader[Any]) -> Iterator[bytes]:
    sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    sampler = getattr(sampler, "sampler", sampler)
    numbers = sampler if isinstance(sampler, list | tuple) else getattr(sampler, "indices", None)
    if isinstance(numbers, list | tuple | np.ndarray | torch.Tensor):
        yield repr([numbers[place] for place in range(0, len(numbers), _stride(len(numbers)))]).encode()


def _some(tensor: torch.Tensor) -> bytes:
    if tensor.layout is not torch.strided or not tensor.numel():
        return b""
    rows = tensor.detach()[:: _stride(len(tensor))].flatten(1) if tensor.dim() > 1 else tensor.detach()[:, None]
    looked = rows[:, :: _stride(rows.shape[1])].contiguous().cpu()
    return np.asarray(looked.view(torch.uint8)).tobytes()


def _stride(length: int) -> int:
    return max(1, length // _LOOKS)
