"""Computes hashes that show whether workers read the same data, without reading more samples."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Callable, Iterator, Sized
from heapq import nsmallest
from itertools import chain, islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

from paceline.core.data.sample_count import iter_leaves
from paceline.core.params.c_calls import view_as_array

_NUM_HASHED_ITEMS = 64  # how many samples are hashed, and how many values of each sample


def fingerprint_of_loader(loader: Any) -> int:
    """Returns a 32-bit hash of a loader's data, for checking that all workers have the same data.

    It covers the number of samples, some values of a ``TensorDataset``, some indices of a ``Subset`` or sampler, and
    vocabularies or label maps (dicts from strings to integers). Other differences do not change the hash.
    """
    checksum = 0
    parts = (
        [_dataset_fingerprint_bytes(loader.dataset), _sampler_index_bytes(loader)]
        if isinstance(loader, DataLoader)
        else [_dataset_fingerprint_bytes(loader)]
    )
    for part in chain(*parts):
        checksum = zlib.crc32(part, checksum)
    return checksum


def fingerprint_of_batch(batch: Any) -> int:
    """Returns a hash of the values in a batch; 0 for a batch of unknown type."""
    hashes = [_hash_value(value) for value in islice(iter_leaves(batch), _NUM_HASHED_ITEMS)]
    return zlib.crc32(repr(hashes).encode()) if any(hashes) else 0


def rounded_fingerprint_of_batch(batch: Any) -> int:
    """Like ``fingerprint_of_batch``, for comparing the batches of different machines."""
    return fingerprint_of_batch([*map(_round_floats, islice(iter_leaves(batch), _NUM_HASHED_ITEMS))])


def _round_floats(value: Any) -> Any:
    """Other systems and CPUs compute other last bits, as in ``torch.randn``."""
    if isinstance(value, torch.Tensor) and value.dtype in (torch.float32, torch.float64):
        return value.detach().to(torch.float32 if value.dtype == torch.float64 else torch.bfloat16)
    return value


def summarize_sampler_attributes(sampler: Any) -> list[object]:
    """Returns a summary of a sampler's attributes, such as its epoch, weights or indices. Comparing two summaries shows
    whether the script has changed the sampler.
    """
    values = getattr(sampler, "__dict__", {"": sampler}).values()
    tensors = [value for value in values if isinstance(value, torch.Tensor)]
    versions = [(id(value), value.is_inference() or value._version) for value in tensors]
    lists = [
        (len(value), value[:: _sampling_stride(len(value))]) for value in values if isinstance(value, list | tuple)
    ]
    numeric_lists = [(length, [item for item in sampled if isinstance(item, int | float)]) for length, sampled in lists]
    return [*map(_hash_value, values), *versions, *numeric_lists]


def _hash_value(value: Any) -> int:
    match value:
        case torch.Tensor():
            return zlib.crc32(_subsampled_tensor_bytes(value if value.dim() else value[None]))
        case np.ndarray() if value.dtype != object:
            return zlib.crc32(np.ascontiguousarray(value).tobytes()[: 1 << 16])
        case str() | int() | float() | bytes():
            return zlib.crc32(repr(value).encode())
    return 0


def _dataset_fingerprint_bytes(data: Any) -> Iterator[bytes]:
    if isinstance(data, Sized):
        with contextlib.suppress(Exception):  # a data set's own ``__len__`` may raise anything
            yield b"%d" % len(data)
    match data:
        case Subset():
            indices = data.indices
            yield repr(
                [int(indices[position]) for position in range(0, len(indices), _sampling_stride(len(indices)))]
            ).encode()
            yield from _dataset_fingerprint_bytes(data.dataset)
        case ConcatDataset():
            for part in data.datasets:
                yield from _dataset_fingerprint_bytes(part)
        case TensorDataset():
            for tensor in data.tensors:
                yield repr((tensor.dtype, tuple(tensor.shape))).encode()
                yield _subsampled_tensor_bytes(tensor, _round_floats)
        case _:
            for value in getattr(data, "__dict__", {}).values():
                if type(value) is dict and all(type(k) is str and type(v) is int for k, v in value.items()):
                    yield repr([(text, value[text]) for text in nsmallest(_NUM_HASHED_ITEMS, value)]).encode()


def _sampler_index_bytes(loader: DataLoader[Any]) -> Iterator[bytes]:
    sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    sampler = getattr(sampler, "sampler", sampler)
    indices = sampler if isinstance(sampler, list | tuple) else getattr(sampler, "indices", None)
    if isinstance(indices, list | tuple | np.ndarray | torch.Tensor):
        yield repr([indices[position] for position in range(0, len(indices), _sampling_stride(len(indices)))]).encode()


def _subsampled_tensor_bytes(tensor: torch.Tensor, convert: Callable[[Any], Any] = lambda values: values) -> bytes:
    if tensor.layout is not torch.strided or not tensor.numel():
        return b""
    rows = (
        tensor.detach()[:: _sampling_stride(len(tensor))].flatten(1) if tensor.dim() > 1 else tensor.detach()[:, None]
    )
    sampled = rows[:, :: _sampling_stride(rows.shape[1])].contiguous().cpu()
    return view_as_array(convert(sampled).view(torch.uint8)).tobytes()


def _sampling_stride(length: int) -> int:
    return max(1, length // _NUM_HASHED_ITEMS)
