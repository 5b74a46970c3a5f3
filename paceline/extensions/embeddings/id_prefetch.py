"""Learns where in a batch the ids of each table are, and guesses from that which rows the next batch needs.

A lookup whose ids are a view of a tensor in the batch is recognized by address, shape and strides. A copy, as after
``.long()`` or ``.to(device)``, is recognized by its values. Ids that the script computes, such as ``x % n``, are not
found.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import starmap
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor

from paceline.core.params.c_calls import view_as_array
from paceline.extensions.embeddings.table_spec import Array

type _BatchPath = tuple[Any, ...]  # the keys and indices that lead from a batch to one of its tensors
type _Slices = tuple[tuple[int, int | None, int], ...]  # (start, stop, step) for each dimension
type _ShapeAndStrides = tuple[tuple[int, ...], tuple[int, ...]]  # shape and strides

_VIEW_TTL_BATCHES = 8  # a learned location of ids in the batch is forgotten after this many batches without a lookup
# If the script copies ids before the lookup, their learned location in the batch expires after this many batches. It is
# renewed if the values are found there again in one of the last _MAX_VALUE_SEARCHES batches before expiry.
_COPY_TTL_BATCHES = 64
_MAX_VALUE_SEARCHES = 3  # number of batches that are searched for a table's ids by value before giving up
_MAX_START_COLUMNS = 64  # maximum number of start columns that a search by value tries in one tensor
_MAX_BATCH_STRUCTURES = 16
_MAX_NESTING_DEPTH = 6


class BatchIdPredictor:
    """Guesses the ids that a script will look up with a batch. Holds only weak references to batches.

    The locations of ids are learned, and expire, separately for each batch structure (keys, dtypes and numbers of
    dimensions). So a long evaluation with differently structured batches does not erase what was learned in training.
    """

    def __init__(self) -> None:
        # Ordered from least to most recently used.
        self._locations_by_structure: dict[object, _StructureIdLocations] = {}
        self._current_structure_locations = _StructureIdLocations()
        self._batch_tensor_refs: dict[_BatchPath, weakref.ref[Tensor]] = {}  # the tensors of the script's current batch
        self._paths_by_storage: dict[int, list[_BatchPath]] = {}  # storage address -> the batch's integer tensors in it
        self._is_learning = True

    def on_batch(self, batch: Any, *, were_predictions_right: bool = False) -> None:
        """Called when the script gets a batch: tensors nested in tuples, lists, mappings and objects. While the
        predictions are right, examines only one batch in several, just enough to keep the learned locations from
        expiring."""
        leaves = _batch_leaf_tensors(batch)
        key = _batch_structure_key(leaves)
        self._current_structure_locations = self._locations_by_structure.pop(key, _StructureIdLocations())
        self._locations_by_structure[key] = self._current_structure_locations
        if len(self._locations_by_structure) > _MAX_BATCH_STRUCTURES:
            del self._locations_by_structure[next(iter(self._locations_by_structure))]
        (structure := self._current_structure_locations).count_batch_and_expire_locations()
        self._is_learning = not (
            were_predictions_right and structure.locations_by_table and structure.num_batches % _MAX_VALUE_SEARCHES
        )
        self._batch_tensor_refs = {path: weakref.ref(leaf) for path, leaf in leaves.items()}
        self._paths_by_storage = {}
        for path, leaf in leaves.items():
            if not leaf.is_floating_point():
                self._paths_by_storage.setdefault(_storage_address(leaf), []).append(path)

    def learn_id_location(self, table: int, ids: Tensor) -> None:
        """Called when the script looks up ``ids``. Pass the script's own tensor: a converted one is harder to find."""
        if not self._is_learning or not (storage := _storage_address(ids)) or not ids.numel():
            return
        batch_index = self._current_structure_locations.num_batches
        tables = self._current_structure_locations.locations_by_table
        table_locations = tables.get(table) or tables.setdefault(table, _TableIdLocations())
        for path in self._paths_by_storage.get(storage, ()):
            leaf = self._batch_tensor_refs[path]()
            if leaf is not None and (candidate_slices := _find_view_slices(leaf, ids)):
                table_locations.add_location(_IdLocation(path, candidate_slices, batch_index + _VIEW_TTL_BATCHES))
                return
        if table_locations.should_search:
            self._locate_ids_by_value(table_locations, ids)
            return
        for location in table_locations.locations:
            if location.is_copy and location.expiry_batch - batch_index < _MAX_VALUE_SEARCHES:
                self._renew_location_if_valid(location, ids)

    def predict_ids(self, batch: Any) -> list[tuple[int, Array]]:
        """Returns the table and the ids of each expected lookup: int64, possibly views of the batch. Leaves
        out lookups whose ids were not found."""
        leaves = _batch_leaf_tensors(batch)
        structure = self._locations_by_structure.get(_batch_structure_key(leaves))
        arrays = dict[_BatchPath, Array]()
        predicted = []
        for table, table_locations in structure.locations_by_table.items() if structure else ():
            for location in table_locations.locations:
                if (path := location.tensor_path) not in arrays:
                    arrays[path] = view_as_array(_as_ids(leaves[path])).copy()
                predicted.append((table, np.asarray(arrays[path][tuple(starmap(slice, location.candidate_slices[0]))])))
        return predicted

    def _locate_ids_by_value(self, table_locations: _TableIdLocations, ids: Tensor) -> None:
        """Searches the current batch for slices whose values equal ``ids``, and records them in ``table_locations``."""
        table_locations.has_searched_this_batch = True
        flat_ids = _flatten_ids(ids)
        expiry_batch = self._current_structure_locations.num_batches + _COPY_TTL_BATCHES
        for path, leaf_ref in self._batch_tensor_refs.items():
            if (leaf := leaf_ref()) is not None:
                for candidate_slices in _find_slices_by_value(leaf, flat_ids):
                    table_locations.add_location(_IdLocation(path, candidate_slices, expiry_batch, is_copy=True))

    def _renew_location_if_valid(self, location: _IdLocation, ids: Tensor) -> None:
        """Postpones the expiry of ``location`` if the current batch still holds ``ids`` there."""
        if (leaf := self._batch_tensor_refs[location.tensor_path]()) is not None:
            flat_ids = _flatten_ids(ids)
            if equal := tuple(
                slices
                for slices in location.candidate_slices
                if torch.equal(_flatten_ids(_apply_slices(leaf, slices)), flat_ids)
            ):
                location.candidate_slices = equal
                location.expiry_batch = self._current_structure_locations.num_batches + _COPY_TTL_BATCHES


@dataclass(slots=True)
class _IdLocation:
    """A location of ids in a batch: a slice of the tensor at ``tensor_path``.

    ``candidate_slices``: the slice expressions that have matched every batch so far, likeliest first. There can be
    several: ``[:, :4]`` and ``[:, :-1]`` may select the same columns until the tensor's width changes.
    ``expiry_batch``: the number of the batch after which the location expires.
    """

    tensor_path: _BatchPath
    candidate_slices: tuple[_Slices, ...]
    expiry_batch: int
    is_copy: bool = False


@dataclass(slots=True)
class _TableIdLocations:
    """The locations of one table's ids, for all batches with the same structure."""

    locations: list[_IdLocation] = field(default_factory=list)
    remaining_searches: int = _MAX_VALUE_SEARCHES  # how many more searches by value may fail; one is made per batch
    # True if the batch should be searched for the ids by value: their location is unknown, and the search has not yet
    # failed too often.
    should_search: bool = True
    has_searched_this_batch: bool = False  # True if the current batch has been searched by value

    def add_location(self, new: _IdLocation) -> None:
        self.remaining_searches = _MAX_VALUE_SEARCHES
        for location in self.locations:
            if location.tensor_path != new.tensor_path:
                continue
            is_same = location.candidate_slices == new.candidate_slices
            if (
                common_slices := new.candidate_slices
                if is_same
                else tuple(slices for slices in location.candidate_slices if slices in new.candidate_slices)
            ):
                location.candidate_slices = common_slices
                location.expiry_batch = new.expiry_batch
                location.is_copy = new.is_copy
                return
        self.locations.append(new)


@dataclass(slots=True)
class _StructureIdLocations:
    """The learned locations of ids in batches with the same keys, dtypes and numbers of dimensions."""

    num_batches: int = 0  # number of batches with this structure that the script has received
    locations_by_table: dict[int, _TableIdLocations] = field(default_factory=dict)

    def count_batch_and_expire_locations(self) -> None:
        self.num_batches += 1
        for table_locations in self.locations_by_table.values():
            table_locations.locations = [
                location for location in table_locations.locations if location.expiry_batch >= self.num_batches
            ]
            table_locations.remaining_searches -= table_locations.has_searched_this_batch
            table_locations.should_search = not table_locations.locations and table_locations.remaining_searches > 0
            table_locations.has_searched_this_batch = False


def _batch_leaf_tensors(batch: Any) -> dict[_BatchPath, Tensor]:
    """Returns the dense tensors of a batch that can hold ids."""
    leaves: dict[_BatchPath, Tensor] = {}
    _collect_tensors(batch, (), leaves)
    return leaves


def _collect_tensors(value: Any, path: _BatchPath, leaves: dict[_BatchPath, Tensor]) -> None:
    if isinstance(value, Tensor):
        is_dense = value.layout == torch.strided and not (value.is_nested or value.is_meta or value.is_quantized)
        if is_dense and not value.is_complex() and value.dtype != torch.bool:
            leaves[path] = value
    elif len(path) < _MAX_NESTING_DEPTH:
        if isinstance(value, list | tuple):
            # A long list of scalars or strings is not searched for tensors.
            is_plain = len(value) > 32 and isinstance(value[0], str | bytes | int | float)
            inner: Any = () if is_plain else enumerate(value)
        else:
            inner = (value if isinstance(value, Mapping) else getattr(value, "__dict__", {})).items()
        for key, item in inner:
            _collect_tensors(item, (*path, key), leaves)


def _batch_structure_key(leaves: dict[_BatchPath, Tensor]) -> object:
    return frozenset((path, leaf.dtype, leaf.ndim) for path, leaf in leaves.items())


def _storage_address(tensor: Tensor) -> int:
    """Returns the address of a tensor's storage; 0 if it has none, or no strides."""
    with suppress(RuntimeError):
        return 0 if tensor.is_nested else tensor.untyped_storage().data_ptr()
    return 0


def _find_view_slices(leaf: Tensor, ids: Tensor) -> tuple[_Slices, ...]:
    """Returns the slice expressions that select ``ids`` from ``leaf``; empty if there are none. Both tensors must share
    one storage.
    """
    if leaf is ids:
        return (((0, None, 1),) * leaf.ndim,)
    if leaf.itemsize != ids.itemsize:
        return ()
    offset = int(ids.storage_offset() - leaf.storage_offset())
    return _slices_from_strides((leaf.shape, leaf.stride()), (ids.shape, ids.stride()), offset)


@lru_cache(maxsize=4096)
def _slices_from_strides(leaf: _ShapeAndStrides, view: _ShapeAndStrides, offset: int) -> tuple[_Slices, ...]:
    view_dims = [(size, stride) for size, stride in zip(*view, strict=True) if size > 1 and stride]
    first = _offset_to_index(leaf, offset)
    last = _offset_to_index(leaf, offset + sum((size - 1) * stride for size, stride in view_dims))
    if first is None or last is None:
        return ()
    ranges = []
    for start, end, unit in zip(first, last, leaf[1], strict=True):
        spans = (
            stride for size, stride in view_dims if (size - 1) * stride == (end - start) * unit and not stride % unit
        )
        ranges.append(range(start, end + 1, next(spans, unit) // unit if unit else 1))
    if prod(map(len, ranges)) != prod(size for size, _ in view_dims):
        return ()
    return _ranges_to_slices(ranges, leaf[0])


def _offset_to_index(layout: _ShapeAndStrides, offset: int) -> list[int] | None:
    """Converts a storage offset, counted from a tensor's first element, to that element's index in the tensor. Returns
    None if no element is at that offset.
    """
    shape, strides = layout
    index = [0] * len(shape)
    for dim in sorted(range(len(shape)), key=strides.__getitem__, reverse=True):
        if shape[dim] > 1 and strides[dim]:
            index[dim], offset = divmod(offset, strides[dim])
    return (
        index if not offset and all(0 <= position < size for position, size in zip(index, shape, strict=True)) else None
    )


def _ranges_to_slices(ranges: list[range], shape: tuple[int, ...]) -> tuple[_Slices, ...]:
    """Returns up to three slice expressions for these ranges, with bounds counted from the start or from the end.

    A dimension that is selected whole gets no bounds, so later batches may have other sizes.
    """
    fixed = []
    open_ended = []
    from_end = []
    is_open = False  # True if several columns up to the last one are used, as in ``[:, 1:]``
    for dim_range, size in zip(ranges, shape, strict=True):
        stop = None if dim_range[-1] + dim_range.step >= size else dim_range.stop - size
        is_whole = stop is None and dim_range.start < dim_range.step
        is_open |= stop is None and len(dim_range) > 1 and not is_whole
        fixed.append((dim_range.start, None if is_whole else dim_range.stop, dim_range.step))
        open_ended.append((dim_range.start, stop, dim_range.step))
        from_end.append((dim_range.start if is_whole else dim_range.start - size, stop, dim_range.step))
    order = (open_ended, fixed, from_end) if is_open else (fixed, open_ended, from_end)
    return tuple(dict.fromkeys(map(tuple, order)))


def _find_slices_by_value(leaf: Tensor, flat_ids: Tensor) -> list[tuple[_Slices, ...]]:
    """Finds the parts of ``leaf`` whose values equal ``flat_ids`` (int64[n]), and returns the slice expressions of
    each. A part is the whole tensor, or adjacent columns along one dimension.
    """
    shape = leaf.shape
    full_ranges = [range(size) for size in leaf.shape]
    if leaf.numel() == len(flat_ids):
        return [_ranges_to_slices(full_ranges, shape)] if torch.equal(_flatten_ids(leaf), flat_ids) else []
    matches = []
    for dim in range(leaf.ndim) if leaf.ndim > 1 and leaf.numel() > len(flat_ids) else ():
        width, rest = divmod(len(flat_ids), leaf.numel() // shape[dim])
        if not rest:
            first_values = _flatten_ids(leaf[tuple(slice(None) if other == dim else 0 for other in range(leaf.ndim))])
            for start in (
                (first_values[: len(first_values) - width + 1] == flat_ids[0])
                .nonzero()[:_MAX_START_COLUMNS, 0]
                .tolist()
            ):
                if torch.equal(_flatten_ids(leaf.narrow(dim, start, width)), flat_ids):
                    matches.append(
                        _ranges_to_slices(
                            [*full_ranges[:dim], range(start, start + width), *full_ranges[dim + 1 :]], shape
                        )
                    )
    return matches


def _apply_slices(leaf: Tensor, slices: _Slices) -> Tensor:
    return leaf[tuple(starmap(slice, slices))]


def _as_ids(values: Tensor) -> Tensor:
    """Converts ids to int64 on the CPU. Like ``Embedding``, reinterprets the bits of uint64 values."""
    if values.dtype is torch.int64 and values.is_cpu:
        return values
    return values.cpu().view(torch.int64) if values.dtype == torch.uint64 else values.to("cpu", torch.int64)


def _flatten_ids(values: Tensor) -> Tensor:
    return _as_ids(values).reshape(-1)
