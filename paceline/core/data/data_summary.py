"""Describes a loader's data by a few numbers, so that a resumed run can tell whether the data has changed.

No sample is read: ``__getitem__`` may be slow, and may draw random numbers. The summary covers some rows of the
tensors, arrays, tables and lists that the data set has as attributes.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset, IterableDataset

from paceline.core.data.epoch_plan import samplers_of
from paceline.core.data.loader import is_data_loader
from paceline.core.data.sample_count import values_in
from paceline.protocol.data_changes import INDICES, Column, DataSummary

_EVEN_ROWS = 32  # how many evenly spaced rows of a column are covered
_FIXED_ROWS = sorted({int(1.4**power) - 1 for power in range(80)})  # covered at any length, to compare grown data
_MAX_VALUES = 64  # of a row
_MAX_PARTS = 16  # columns of a data set; items of a tuple or dict
_DEPTH = 5  # of attributes within attributes
_ROWS = (torch.Tensor, np.ndarray, list, tuple, range)


def summarize(loader: Any) -> DataSummary:
    """Returns a summary of a loader's data that does not depend on the batch size or on random transforms."""
    if isinstance(loader, list | tuple):  # of batches: the first one has the same first rows with any batch size
        return DataSummary(columns=checksums(_by_shape(_columns(loader[0] if loader else None, "batch", None, _DEPTH))))
    # An object such as a prefetcher, or accelerate's loader, has the DataLoader as an attribute.
    found = [one for one in (loader, *getattr(loader, "__dict__", {}).values()) if is_data_loader(one)]
    if not found:
        return DataSummary(columns=checksums(_by_shape(_attributes(loader, "loader", None, _DEPTH))))
    loader = found[0]
    if isinstance(loader.dataset, IterableDataset):  # a stream's length is an estimate, often in batches
        return DataSummary(columns=checksums(_by_shape(_attributes(loader.dataset, "dataset", None, _DEPTH))))
    samples, sampler = _len_or_none(loader.dataset), samplers_of(loader)[-1]
    sequences = _columns(loader.dataset, "dataset", samples, _DEPTH)
    columns = checksums(_by_shape(sequences) if loader.batch_sampler is None else sequences)
    if isinstance(chosen := getattr(sampler, INDICES, None), _ROWS):
        columns, samples = columns | checksums([(f"sampler.{INDICES}", chosen)]), _len_or_none(chosen)
    return DataSummary(samples, type(sampler).__name__, columns)


def columns_of(data: Any, name: str) -> Iterator[tuple[str, Any]]:
    """Yields the sequences in a data set or another iterable that may have a row for each sample, with their names."""
    return _columns(data, name, None, _DEPTH)


def _columns(data: Any, name: str, least: int | None, depth: int) -> Iterator[tuple[str, Any]]:
    """Yields the sequences in ``data`` that may have a row for each sample, with their names.

    ``least``: the number of samples; shorter sequences are settings, such as an image's size. None if unknown.
    """
    if not depth:
        return
    if isinstance(data, Dataset):
        yield from _attributes(data, name, None if isinstance(data, IterableDataset) else _len_or_none(data), depth)
    elif isinstance(data, Mapping):
        for key, value in data.items() if len(data) <= _MAX_PARTS else ():
            yield from _columns(value, f"{name}.{key}", least, depth - 1)
    elif isinstance(data, list | tuple) and len(data) <= _MAX_PARTS and data and all(map(_has_rows, data)):
        for place, value in enumerate(data):
            yield from _columns(value, f"{name}.{place}", least, depth - 1)
    elif isinstance(data, _ROWS) or hasattr(type(data), "iloc"):
        length = _len_or_none(data) or 0
        if length >= least if least else length > _MAX_PARTS or _has_rows(data) or _is_list_of_paths(data):
            yield name, data
    elif depth == _DEPTH:  # a data set or a batch of the user's own class
        yield from _attributes(data, name, least, depth)


def _attributes(data: Any, name: str, least: int | None, depth: int) -> Iterator[tuple[str, Any]]:
    for key, value in list(getattr(data, "__dict__", {}).items()):
        yield from _columns(value, f"{name}.{key}", least, depth - 1)


def _by_shape(columns: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Adds the shape of a row to each name. Rows may be batches, and those of different sizes are not compared."""
    for name, data in columns:
        shape: tuple[int, ...] = ()
        with suppress(Exception):  # as in ``checksums``
            parts = [*values_in(getattr(data, "iloc", data)[0], depth=2)]
            shape = (len(parts),) * (len(parts) > 1) + tuple(getattr(parts[0], "shape", ()))
        yield f"{name}{list(shape) or ''}", data


def _has_rows(value: Any) -> bool:
    return isinstance(value, Dataset) or (isinstance(value, torch.Tensor | np.ndarray) and value.ndim > 0)


def _is_list_of_paths(values: Any) -> bool:
    """True for a list of texts or paths, such as a stream's files."""
    return isinstance(values, list) and all(isinstance(one, str) or hasattr(one, "__fspath__") for one in values)


def _len_or_none(data: Any) -> int | None:
    with suppress(Exception):  # a data set's own ``__len__`` may raise anything
        return len(data)
    return None


def checksums(columns: Iterable[tuple[str, Any]]) -> dict[str, Column]:
    """Returns the checksums of some rows of each column."""
    found = {}
    for name, data in islice(columns, _MAX_PARTS):
        length, by_position = _len_or_none(data) or 0, getattr(data, "iloc", data)
        even = {(length - 1) * part // _EVEN_ROWS for part in range(_EVEN_ROWS + 1)}
        rows = sorted(row for row in {*_FIXED_ROWS, *even} if 0 <= row < length)
        with suppress(Exception):  # a column that cannot be read so, such as a sparse tensor, is not compared
            found[name] = {row: checksum_of_row(by_position[row]) for row in rows}
    return found


def checksum_of_row(row: Any) -> int | float:
    """Returns a weighted sum of a row's values. It is a float only if the row has floats, and then changes little if
    they do."""
    return _weighted_sum(islice(values_in(row.tolist() if hasattr(type(row), "iloc") else row, depth=2), _MAX_VALUES))


def _weighted_sum(values: Iterable[Any]) -> int | float:
    return sum(weight * _number(value) for weight, value in enumerate(values, 1))


def _number(value: Any) -> int | float:
    if isinstance(value, float):
        return float(value) if abs(value) < 1e100 else 0.0  # JSON has no NaN or infinity
    if isinstance(value, int):
        return int(value) % 2**32
    if hasattr(value, "__fspath__") or isinstance(value, str):  # the folder of a file may differ between machines
        return zlib.crc32(str(value).rpartition("/")[2].encode(errors="replace"))
    if isinstance(value, torch.Tensor | np.ndarray | np.generic):
        flat = value.reshape(-1)
        return _weighted_sum(flat[:: max(1, len(flat) // _MAX_VALUES)][:_MAX_VALUES].tolist())
    return 0
