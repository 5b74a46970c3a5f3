"""Finds rows by their ids, copies rows, and computes initial values: in C (lookup_kernels.c), or in numpy if that file
was not compiled when paceline was installed (hatch_build.py).

``records`` is a contiguous uint8 array [n, bytes of a record], and a *place* is a row number in it; the caller checks
the bounds. Ids and places are contiguous int64 arrays. A hash index is a uint64 array [2^k]; an entry has 24 bits of an
id's hash and 40 bits with its place + 1.
"""

from __future__ import annotations

import ctypes
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from paceline.core.params.flat_layout import DTYPES
from paceline.extensions.embeddings.table_spec import Array, TableSpec, mixed

_PLACE = np.uint64((1 << 40) - 1)


def _load() -> ctypes.CDLL | None:
    at, number = ctypes.c_void_p, ctypes.c_int64
    try:
        library = ctypes.CDLL(str(Path(__file__).with_name("libcompiled.so")))
        library.paceline_locate.argtypes = [at, number, at, number, at, number, at]
        library.paceline_fetch.argtypes = [at, number, at, number, number, at, number, at]
        library.paceline_insert.argtypes = [at, number, at, number, number]
        library.paceline_gather.argtypes = library.paceline_scatter.argtypes = [at, number, at, number, number, at]
        library.paceline_initial.argtypes = [at, number, number, ctypes.c_uint64, at]
        library.paceline_step_float32.argtypes = [number, at, number, at, number, number, *[ctypes.c_float] * 4]
        library.paceline_step_float64.argtypes = [number, at, number, at, number, number, *[ctypes.c_double] * 4]
        library.paceline_add_float32.argtypes = [at, at, at, number, number, ctypes.c_float]
        library.paceline_add_float64.argtypes = [at, at, at, number, number, ctypes.c_double]
    except (OSError, AttributeError):  # not compiled, or compiled from older sources
        return None
    return library


native = _load()


def locate(index: Array, records: Array, ids: Array) -> Array:
    """Returns each id's row number in ``records``, or -1. The C version also prefetches the records from disk."""
    places = np.full(len(ids), -1, np.int64)
    if native is not None:
        table = records.ctypes.data, records.shape[1]
        native.paceline_locate(index.ctypes.data, len(index) - 1, *table, ids.ctypes.data, len(ids), places.ctypes.data)
        return places
    hashes, left, stored = mixed(ids.view(np.uint64)), np.arange(len(ids)), records.view(np.int64)[:, 0]
    at = hashes.view(np.int64) & (len(index) - 1)
    while len(left):
        entries = index[at]
        found = (entries & _PLACE).view(np.int64) - 1
        is_hit = (found >= 0) & ((entries ^ hashes[left]) <= _PLACE)
        is_hit[is_hit] = stored[found[is_hit]] == ids[left[is_hit]]
        places[left[is_hit]] = found[is_hit]
        continues = (found >= 0) & ~is_hit
        left, at = left[continues], (at[continues] + 1) % len(index)
    return places


def fetch(index: Array, records: Array, ids: Array) -> None:
    """Waits until the records of these ids are in memory. Another thread may change both arrays meanwhile. Does nothing
    without the C function: numpy would hold the GIL while it waits for the disk."""
    if native is not None:
        table, places = (records.ctypes.data, records.shape[1], len(records)), np.empty(len(ids), np.int64)
        native.paceline_fetch(index.ctypes.data, len(index) - 1, *table, ids.ctypes.data, len(ids), places.ctypes.data)


def insert(index: Array, ids: Array, first: int) -> None:
    """Inserts ids into the hash index, with consecutive row numbers starting at ``first``. Skips entries that are there
    already. The index must have room.
    """
    if native is not None:
        native.paceline_insert(index.ctypes.data, len(index) - 1, ids.ctypes.data, len(ids), first)
        return
    hashes = mixed(ids.view(np.uint64))
    entries = (hashes & ~_PLACE) | np.arange(first + 1, first + 1 + len(ids), dtype=np.uint64)
    at = hashes.view(np.int64) & (len(index) - 1)
    while len(entries):
        is_free = index[at] == 0
        index[at[is_free]] = entries[is_free]  # if several ids want the same entry, one gets it
        continues = index[at] != entries
        entries, at = entries[continues], (at[continues] + 1) % len(index)


def gather(records: Array, places: Array, start: int, out: Array) -> None:
    """Copies n bytes from offset ``start`` of each ``records[places]`` to ``out``, uint8 [len(places), n]. Skips
    negative indices.
    """
    if native is not None:
        table = records.ctypes.data + start, records.shape[1]
        native.paceline_gather(*table, places.ctypes.data, len(places), out.shape[1], out.ctypes.data)
    else:
        out[places >= 0] = records[places[places >= 0], start : start + out.shape[1]]


def scatter(records: Array, places: Array, new: Array) -> None:
    """Sets ``records[places] = new``."""
    if native is not None:
        size = records.shape[1]
        native.paceline_scatter(records.ctypes.data, size, places.ctypes.data, len(places), size, new.ctypes.data)
    else:
        records[places] = new


def initial_values(spec: TableSpec, ids: Array) -> Tensor:
    """Returns the values of untrained rows: [ids, width]. They depend on seed, id and column alone."""
    out, seed = np.empty((len(ids), spec.width), np.float32), spec.seed % 2**64
    if native is not None:
        native.paceline_initial(ids.ctypes.data, len(ids), spec.width, seed, out.ctypes.data)
    else:
        own = mixed(ids.view(np.uint64) + np.array([seed], np.uint64))
        columns = np.arange(spec.width, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
        out[:] = (mixed(own[:, None] + columns) >> np.uint64(40)).astype(np.float32) * np.float32(2**-23) - 1
    return torch.from_numpy(out).to(DTYPES[spec.dtype]).mul_(spec.scale)
