"""Describes a loader's data by a few numbers, so that a resumed run can tell whether the data has changed.

No sample is read: ``__getitem__`` may be slow, and may draw random numbers. The summary covers some rows of the
tensors, arrays, tables and lists that the data set has as attributes, or of its Arrow table.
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

from paceline.core.data.epoch_plan import nested_samplers
from paceline.core.data.loader_wrapper import is_data_loader
from paceline.core.data.sample_count import iter_leaves
from paceline.protocol.data_changes import INDICES_COLUMN, DataSummary, RowChecksums

_NUM_SPACED_ROWS = 32  # how many evenly spaced rows of a column are checksummed
# Rows that are checksummed regardless of a column's length, so that the data can still be compared after it has grown.
_FIXED_ROW_INDICES = sorted({int(1.4**power) - 1 for power in range(80)})
_MAX_VALUES_PER_ROW = 64  # maximum number of values per row in a checksum
_MAX_COLUMNS = 16  # maximum number of columns (or items of a tuple or dict) that are checksummed
_MAX_DEPTH = 5  # maximum depth to which nested attributes are searched
_SEQUENCE_TYPES = (torch.Tensor, np.ndarray, list, tuple, range)


def summarize_loader(loader: Any) -> DataSummary:
    """Returns a summary of a loader's data that does not depend on the batch size or on random transforms."""
    # A list of batches: use the first batch, whose first rows do not depend on the batch size.
    if isinstance(loader, list | tuple):
        return summarize_batch(loader[0] if loader else None)
    # Look for a DataLoader among the attributes: prefetchers and accelerate's loaders wrap one.
    data_loaders = [
        candidate for candidate in (loader, *getattr(loader, "__dict__", {}).values()) if is_data_loader(candidate)
    ]
    if not data_loaders:
        return DataSummary(
            columns=column_checksums(
                _add_shape_to_names(_find_columns_in_attributes(loader, "loader", None, _MAX_DEPTH))
            )
        )
    loader = data_loaders[0]
    if isinstance(loader.dataset, IterableDataset):  # a stream's length is an estimate, often in batches
        return DataSummary(
            columns=column_checksums(
                _add_shape_to_names(_find_columns_in_attributes(loader.dataset, "dataset", None, _MAX_DEPTH))
            )
        )
    samples = _len_or_none(loader.dataset)
    sampler = nested_samplers(loader)[-1]
    sequences = _walk_columns(loader.dataset, "dataset", samples, _MAX_DEPTH)
    columns = column_checksums(_add_shape_to_names(sequences) if loader.batch_sampler is None else sequences)
    if isinstance(indices := getattr(sampler, INDICES_COLUMN, None), _SEQUENCE_TYPES):
        columns = columns | column_checksums([(f"sampler.{INDICES_COLUMN}", indices)])
        samples = _len_or_none(indices)
    # Without a batch sampler, an item may be a batch, so the length depends on the batch size.
    return DataSummary(None if loader.batch_sampler is None else samples, columns)


def summarize_batch(batch: Any) -> DataSummary:
    return DataSummary(columns=column_checksums(_add_shape_to_names(_walk_columns(batch, "batch", None, _MAX_DEPTH))))


def find_dataset_columns(data: Any, name: str) -> Iterator[tuple[str, Any]]:
    """Yields (name, sequence) for each sequence that may have one row per sample, in a data set or other iterable."""
    return _walk_columns(data, name, None, _MAX_DEPTH)


def _walk_columns(data: Any, name: str, min_length: int | None, depth: int) -> Iterator[tuple[str, Any]]:
    """Yields (name, sequence) for each sequence in ``data`` that may have one row per sample.

    ``min_length``: the number of samples, or None if unknown. Shorter sequences are taken for settings, such as an
    image size.
    """
    if not depth:
        return
    if any((kind.__module__, kind.__name__) == ("datasets.arrow_dataset", "Dataset") for kind in type(data).__mro__):
        table = data.with_format("arrow")  # without its transform, which may be random
        yield from ((f"{name}.{column}", _ArrowColumn(table, column)) for column in table.column_names)
    elif isinstance(data, Dataset):
        yield from _find_columns_in_attributes(
            data, name, None if isinstance(data, IterableDataset) else _len_or_none(data), depth
        )
    elif isinstance(data, Mapping):
        for key, value in data.items() if len(data) <= _MAX_COLUMNS else ():
            yield from _walk_columns(value, f"{name}.{key}", min_length, depth - 1)
    elif isinstance(data, list | tuple) and len(data) <= _MAX_COLUMNS and data and all(map(_is_dataset_or_array, data)):
        for index, value in enumerate(data):
            yield from _walk_columns(value, f"{name}.{index}", min_length, depth - 1)
    elif isinstance(data, _SEQUENCE_TYPES) or hasattr(type(data), "iloc"):
        length = _len_or_none(data) or 0
        if (
            length >= min_length
            if min_length
            else length > _MAX_COLUMNS or _is_dataset_or_array(data) or _is_list_of_paths(data)
        ):
            yield name, data
    elif depth == _MAX_DEPTH:  # a data set or a batch of the user's own class
        yield from _find_columns_in_attributes(data, name, min_length, depth)


class _ArrowColumn:
    """A column of a data set of Hugging Face's ``datasets`` 5.2. Decodes no image or sound."""

    def __init__(self, dataset: Any, name: str) -> None:
        self._arrow_dataset = dataset
        self._name = name

    def __len__(self) -> int:
        return len(self._arrow_dataset)

    def __getitem__(self, row: int) -> int | float:
        return _checksum_of_arrow_value(self._arrow_dataset[row][self._name][0])


def _checksum_of_arrow_value(value: Any) -> int | float:
    if value.is_valid and "List" in type(value).__name__:
        items = value.values[:: max(1, len(value) // _NUM_SPACED_ROWS)]
        return _position_weighted_checksum(map(_checksum_of_arrow_value, items))
    return checksum_of_row(value.as_py())


def _find_columns_in_attributes(data: Any, name: str, min_length: int | None, depth: int) -> Iterator[tuple[str, Any]]:
    for key, value in list(getattr(data, "__dict__", {}).items()):
        yield from _walk_columns(value, f"{name}.{key}", min_length, depth - 1)


def _add_shape_to_names(columns: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Appends the shape of a row to each column's name. A row may be a batch, and batches of different sizes must not
    be compared."""
    for name, data in columns:
        shape: tuple[int, ...] = ()
        with suppress(Exception):  # the column may not be indexable, as in ``column_checksums``
            parts = [*iter_leaves(getattr(data, "iloc", data)[0], depth=2)]
            shape = (len(parts),) * (len(parts) > 1) + tuple(getattr(parts[0], "shape", ()))
        yield f"{name}{list(shape) or ''}", data


def _is_dataset_or_array(value: Any) -> bool:
    return isinstance(value, Dataset) or (isinstance(value, torch.Tensor | np.ndarray) and value.ndim > 0)


def _is_list_of_paths(values: Any) -> bool:
    """True for a list of texts or paths, such as a stream's files."""
    return isinstance(values, list) and all(isinstance(value, str) or hasattr(value, "__fspath__") for value in values)


def _len_or_none(data: Any) -> int | None:
    with suppress(Exception):  # a data set's own ``__len__`` may raise anything
        return len(data)
    return None


def column_checksums(columns: Iterable[tuple[str, Any]]) -> dict[str, RowChecksums]:
    """Returns the checksums of some rows of each column."""
    result = {}
    for name, data in islice(columns, _MAX_COLUMNS):
        length = _len_or_none(data) or 0
        by_position = getattr(data, "iloc", data)
        spaced = {(length - 1) * part // _NUM_SPACED_ROWS for part in range(_NUM_SPACED_ROWS + 1)}
        rows = sorted(row for row in {*_FIXED_ROW_INDICES, *spaced} if 0 <= row < length)
        with suppress(Exception):  # a column that cannot be indexed, such as a sparse tensor, is not compared
            result[name] = {row: checksum_of_row(by_position[row]) for row in rows}
    return result


def checksum_of_row(row: Any) -> int | float:
    """Returns a weighted sum of a row's values. The sum is a float only if the row has floats. A small change in a
    float changes the sum only slightly."""
    return _position_weighted_checksum(
        islice(iter_leaves(row.tolist() if hasattr(type(row), "iloc") else row, depth=2), _MAX_VALUES_PER_ROW)
    )


def _position_weighted_checksum(values: Iterable[Any]) -> int | float:
    return sum(weight * _to_checksum_term(value) for weight, value in enumerate(values, 1))


def _to_checksum_term(value: Any) -> int | float:
    if isinstance(value, float):
        return float(value) if abs(value) < 1e100 else 0.0  # JSON has no NaN or infinity
    if isinstance(value, int):
        return int(value) % 2**32
    # Hash only the file's name, since its directory may differ between machines.
    if hasattr(value, "__fspath__") or isinstance(value, str):
        return zlib.crc32(str(value).rpartition("/")[2].encode(errors="replace"))
    if isinstance(value, torch.Tensor | np.ndarray | np.generic):
        flat = value.reshape(-1)
        return _position_weighted_checksum(
            flat[:: max(1, len(flat) // _MAX_VALUES_PER_ROW)][:_MAX_VALUES_PER_ROW].tolist()
        )
    return 0
