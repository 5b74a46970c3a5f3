"""Learns where in a batch the ids of each table are, and guesses from that which rows the next batch needs.

A lookup whose ids are a view of a tensor in the batch is recognized by address, shape and strides. A copy, as after
``.long()`` or ``.to(device)``, is recognized by its values. Ids that the script computes, as ``x % n``, are not found.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from math import prod
from typing import Any, TypeAlias

import torch
from torch import Tensor

from paceline.extensions.embeddings.unique_ids import distinct

_Path: TypeAlias = tuple[Any, ...]  # keys and indices from a batch to one of its tensors
_Slices: TypeAlias = tuple[tuple[int, int | None, int], ...]  # (start, stop, step) for each dimension
_Layout: TypeAlias = tuple[tuple[int, ...], tuple[int, ...]]  # shape and strides

_VIEW_BATCHES = 8  # a learned location of ids in the batch is forgotten after this many batches without a lookup
# For ids that the script copies before the lookup: their learned location in the batch is forgotten after this many
# batches, unless their values are found there again in one of the last _TRIES batches.
_COPY_BATCHES = 64
_TRIES = 3  # number of batches that are searched for a table's ids by value before giving up
_MAX_STARTS = 64  # maximum number of start columns that a search by value tries in one tensor
_MAX_STRUCTURES = 16
_MAX_DEPTH = 6


class BatchIds:
    """Guesses the ids that a script will look up with a batch. Holds only weak references to batches.

    The locations of ids are learned, and expire, separately for each batch structure (keys, dtypes and numbers of
    dimensions). So a long evaluation with other batches does not erase what was learned in training.
    """

    def __init__(self) -> None:
        self._structures: dict[object, _BatchStructure] = {}  # ordered from least to most recently used
        self._current = _BatchStructure()
        self._leaves: dict[_Path, weakref.ref[Tensor]] = {}  # the tensors of the script's current batch
        self._in_storage: dict[int, list[_Path]] = {}  # storage address -> the batch's integer tensors in it

    def note_batch(self, batch: Any) -> None:
        """Called when the script gets a batch: tensors in any tuples, lists, mappings and objects."""
        leaves = _leaves_of(batch)
        key = _structure_of(leaves)
        self._current = self._structures[key] = self._structures.pop(key, _BatchStructure())
        if len(self._structures) > _MAX_STRUCTURES:
            del self._structures[next(iter(self._structures))]
        self._current.begin_batch()
        self._leaves = {path: weakref.ref(leaf) for path, leaf in leaves.items()}
        self._in_storage = {}
        for path, leaf in leaves.items():
            if not leaf.is_floating_point():
                self._in_storage.setdefault(_storage_of(leaf), []).append(path)

    def note_lookup(self, table: int, ids: Tensor) -> None:
        """Called when the script looks up ``ids``. Pass the script's own tensor: a converted one is harder to find."""
        storage = _storage_of(ids)
        if not storage or not ids.numel():
            return
        now, tables = self._current.batches, self._current.tables
        known = tables.get(table) or tables.setdefault(table, _TablePlaces())
        for path in self._in_storage.get(storage, ()):
            leaf = self._leaves[path]()
            if leaf is not None and (readings := _as_view(leaf, ids)):
                known.add(_IdsPlace(path, readings, now + _VIEW_BATCHES))
                return
        if known.searches:
            self._search(known, ids)
            return
        for place in known.places:
            if place.is_copy and place.until - now < _TRIES:
                self._confirm(place, ids)

    def guess(self, batch: Any) -> dict[int, Tensor]:
        """Returns table -> sorted unique ids, int64[n] on the CPU. Leaves out tables whose ids were not found."""
        leaves = _leaves_of(batch)
        structure = self._structures.get(_structure_of(leaves))
        guessed = {}
        for table, known in structure.tables.items() if structure else ():
            if parts := [_flat_ids(_cut(leaves[place.path], place.readings[0])) for place in known.places]:
                guessed[table] = torch.from_numpy(distinct((parts[0] if len(parts) == 1 else torch.cat(parts)).numpy()))
        return guessed

    def _search(self, known: _TablePlaces, ids: Tensor) -> None:
        """Searches the current batch for slices whose values equal ``ids``, and records them in ``known``."""
        known.has_searched = True
        wanted, until = _flat_ids(ids), self._current.batches + _COPY_BATCHES
        for path, held in self._leaves.items():
            if (leaf := held()) is not None:
                for readings in _as_copy(leaf, wanted):
                    known.add(_IdsPlace(path, readings, until, is_copy=True))

    def _confirm(self, place: _IdsPlace, ids: Tensor) -> None:
        """Checks that the batch still has ``ids`` at the learned location ``place``; if so, remembers it for longer."""
        if (leaf := self._leaves[place.path]()) is not None:
            wanted = _flat_ids(ids)
            if equal := tuple(one for one in place.readings if torch.equal(_flat_ids(_cut(leaf, one)), wanted)):
                place.readings, place.until = equal, self._current.batches + _COPY_BATCHES


@dataclass(slots=True)
class _IdsPlace:
    """A location of ids in a batch: a slice of the tensor at ``path``.

    ``readings``: the slice expressions that have all matched so far, the likeliest first; ``[:, :4]`` and ``[:, :-1]``
    are equal until the tensor's width changes. ``until``: the number of the batch after which the location expires.
    """

    path: _Path
    readings: tuple[_Slices, ...]
    until: int
    is_copy: bool = False


@dataclass(slots=True)
class _TablePlaces:
    """Where the ids of one table are in batches of one structure."""

    places: list[_IdsPlace] = field(default_factory=list)
    tries: int = _TRIES  # how many more searches by value may fail; one is made per batch
    # True if the batch should be searched for the ids by value: their location is unknown, and the search has not yet
    # failed too often.
    searches: bool = True
    has_searched: bool = False  # True if the current batch has been searched by value

    def add(self, new: _IdsPlace) -> None:
        self.tries = _TRIES
        for place in self.places:
            if place.path != new.path:
                continue
            is_same = place.readings == new.readings
            if both := new.readings if is_same else tuple(one for one in place.readings if one in new.readings):
                place.readings, place.until, place.is_copy = both, new.until, new.is_copy
                return
        self.places.append(new)


@dataclass(slots=True)
class _BatchStructure:
    """The learned locations of ids in batches with the same keys, dtypes and numbers of dimensions."""

    batches: int = 0  # number of batches with this structure that the script has received
    tables: dict[int, _TablePlaces] = field(default_factory=dict)

    def begin_batch(self) -> None:
        self.batches += 1
        for known in self.tables.values():
            known.places = [place for place in known.places if place.until >= self.batches]
            known.tries -= known.has_searched
            known.searches, known.has_searched = not known.places and known.tries > 0, False


def _leaves_of(batch: Any) -> dict[_Path, Tensor]:
    """Returns the dense tensors of a batch that can hold ids."""
    leaves: dict[_Path, Tensor] = {}
    _collect(batch, (), leaves)
    return leaves


def _collect(value: Any, path: _Path, leaves: dict[_Path, Tensor]) -> None:
    if isinstance(value, Tensor):
        is_dense = value.layout == torch.strided and not (value.is_nested or value.is_meta or value.is_quantized)
        if is_dense and not value.is_complex() and value.dtype != torch.bool:
            leaves[path] = value
    elif len(path) < _MAX_DEPTH:
        if isinstance(value, list | tuple):
            # A long list of scalars or strings is not searched for tensors.
            is_plain = len(value) > 32 and isinstance(value[0], str | bytes | int | float)
            inner: Any = () if is_plain else enumerate(value)
        else:
            inner = (value if isinstance(value, Mapping) else getattr(value, "__dict__", {})).items()
        for key, item in inner:
            _collect(item, (*path, key), leaves)


def _structure_of(leaves: dict[_Path, Tensor]) -> object:
    return frozenset((path, leaf.dtype, leaf.ndim) for path, leaf in leaves.items())


def _storage_of(tensor: Tensor) -> int:
    """Returns the address of a tensor's storage; 0 if it has none, or no strides."""
    with suppress(RuntimeError):
        return 0 if tensor.is_nested else tensor.untyped_storage().data_ptr()
    return 0


def _as_view(leaf: Tensor, ids: Tensor) -> tuple[_Slices, ...]:
    """Returns the slice expressions that select ``ids`` from ``leaf``; empty if there are none. Both tensors must share
    one storage.
    """
    if leaf is ids:
        return (((0, None, 1),) * leaf.ndim,)
    if leaf.itemsize != ids.itemsize:
        return ()
    offset = int(ids.storage_offset() - leaf.storage_offset())
    return _view_readings((leaf.shape, leaf.stride()), (ids.shape, ids.stride()), offset)


@lru_cache(maxsize=4096)
def _view_readings(leaf: _Layout, view: _Layout, offset: int) -> tuple[_Slices, ...]:
    moves = [(size, stride) for size, stride in zip(*view, strict=True) if size > 1 and stride]
    first = _index_at(leaf, offset)
    last = _index_at(leaf, offset + sum((size - 1) * stride for size, stride in moves))
    if first is None or last is None:
        return ()
    ranges = []
    for start, end, unit in zip(first, last, leaf[1], strict=True):
        spans = (stride for size, stride in moves if (size - 1) * stride == (end - start) * unit and not stride % unit)
        ranges.append(range(start, end + 1, next(spans, unit) // unit if unit else 1))
    if prod(map(len, ranges)) != prod(size for size, _ in moves):
        return ()
    return _readings(ranges, leaf[0])


def _index_at(layout: _Layout, offset: int) -> list[int] | None:
    """Returns the index of the element at this storage offset from a tensor's first element; None if it has none
    there.
    """
    shape, strides = layout
    index = [0] * len(shape)
    for dim in sorted(range(len(shape)), key=strides.__getitem__, reverse=True):
        if shape[dim] > 1 and strides[dim]:
            index[dim], offset = divmod(offset, strides[dim])
    return index if not offset and all(0 <= at < size for at, size in zip(index, shape, strict=True)) else None


def _readings(ranges: list[range], shape: tuple[int, ...]) -> tuple[_Slices, ...]:
    """Returns up to three slice expressions for these ranges, with bounds counted from the start or from the end.

    A dimension that is selected whole gets no bounds, so later batches may have other sizes.
    """
    fixed, open_ended, from_end = [], [], []
    is_open = False  # True if several columns up to the last one are used, as in ``[:, 1:]``
    for one, size in zip(ranges, shape, strict=True):
        stop = None if one[-1] + one.step >= size else one.stop - size
        is_whole = stop is None and one.start < one.step
        is_open |= stop is None and len(one) > 1 and not is_whole
        fixed.append((one.start, None if is_whole else one.stop, one.step))
        open_ended.append((one.start, stop, one.step))
        from_end.append((one.start if is_whole else one.start - size, stop, one.step))
    order = (open_ended, fixed, from_end) if is_open else (fixed, open_ended, from_end)
    return tuple(dict.fromkeys(map(tuple, order)))


def _as_copy(leaf: Tensor, wanted: Tensor) -> list[tuple[_Slices, ...]]:
    """Finds the parts of ``leaf`` whose values equal ``wanted`` (int64[n]), and returns the slice expressions of each.
    A part is the whole tensor, or adjacent columns along one dimension.
    """
    shape, whole = leaf.shape, [range(size) for size in leaf.shape]
    if leaf.numel() == len(wanted):
        return [_readings(whole, shape)] if torch.equal(_flat_ids(leaf), wanted) else []
    found = []
    for dim in range(leaf.ndim) if leaf.ndim > 1 and leaf.numel() > len(wanted) else ():
        width, rest = divmod(len(wanted), leaf.numel() // shape[dim])
        if not rest:
            heads = _flat_ids(leaf[tuple(slice(None) if other == dim else 0 for other in range(leaf.ndim))])
            for start in (heads[: len(heads) - width + 1] == wanted[0]).nonzero()[:_MAX_STARTS, 0].tolist():
                if torch.equal(_flat_ids(leaf.narrow(dim, start, width)), wanted):
                    found.append(_readings([*whole[:dim], range(start, start + width), *whole[dim + 1 :]], shape))
    return found


def _cut(leaf: Tensor, slices: _Slices) -> Tensor:
    return leaf[tuple(slice(*one) for one in slices)]


def _flat_ids(values: Tensor) -> Tensor:
    """Returns int64[n] on the CPU. Like ``Embedding``, keeps the bits of uint64."""
    ids = values.cpu().view(torch.int64) if values.dtype == torch.uint64 else values.to("cpu", torch.int64)
    return ids.reshape(-1)
