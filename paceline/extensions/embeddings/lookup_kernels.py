"""Finds rows by their ids, copies rows, and computes initial values: in C (lookup_kernels.c), or in numpy if that file
was not compiled when paceline was installed (hatch_build.py).

``records`` is a contiguous uint8 array [n, bytes of a record], and a row index refers to it; the caller checks
the bounds. Ids and row indices are contiguous int64 arrays. A hash index is a uint64 array [2^k]; an entry has 24 bits
of an id's hash and 40 bits with its row index + 1.
"""

from __future__ import annotations

import ctypes
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from paceline.core.params.flat_layout import DTYPES_BY_NAME
from paceline.extensions.embeddings.table_spec import Array, TableSpec, splitmix64

_ROW_INDEX_MASK = np.uint64((1 << 40) - 1)


def _load_native_library() -> ctypes.CDLL | None:
    pointer, int64 = ctypes.c_void_p, ctypes.c_int64
    try:
        library = ctypes.CDLL(str(Path(__file__).with_name("libcompiled.so")))
        library.paceline_locate.argtypes = [pointer, int64, pointer, int64, pointer, int64, pointer]
        library.paceline_fetch.argtypes = [pointer, int64, pointer, int64, int64, pointer, int64, pointer]
        library.paceline_insert.argtypes = [pointer, int64, pointer, int64, int64]
        library.paceline_gather.argtypes = library.paceline_scatter.argtypes = [
            pointer,
            int64,
            pointer,
            int64,
            int64,
            pointer,
        ]
        library.paceline_initial.argtypes = [pointer, int64, int64, ctypes.c_uint64, pointer]
        library.paceline_step_float32.argtypes = [int64, pointer, int64, pointer, int64, int64, *[ctypes.c_float] * 4]
        library.paceline_step_float64.argtypes = [int64, pointer, int64, pointer, int64, int64, *[ctypes.c_double] * 4]
        library.paceline_add_float32.argtypes = [pointer, pointer, pointer, int64, int64, ctypes.c_float]
        library.paceline_add_float64.argtypes = [pointer, pointer, pointer, int64, int64, ctypes.c_double]
    except (OSError, AttributeError):  # not compiled, or compiled from older sources
        return None
    return library


native_library = _load_native_library()


def find_row_indices(index: Array, records: Array, ids: Array) -> Array:
    """Returns each id's row number in ``records``, or -1. The C version also prefetches the records from disk."""
    row_indices = np.full(len(ids), -1, np.int64)
    if native_library is not None:
        table = records.ctypes.data, records.shape[1]
        native_library.paceline_locate(
            index.ctypes.data, len(index) - 1, *table, ids.ctypes.data, len(ids), row_indices.ctypes.data
        )
        return row_indices
    hashes, pending, stored_ids = splitmix64(ids.view(np.uint64)), np.arange(len(ids)), records.view(np.int64)[:, 0]
    slots = hashes.view(np.int64) & (len(index) - 1)
    while len(pending):
        entries = index[slots]
        candidates = (entries & _ROW_INDEX_MASK).view(np.int64) - 1
        is_hit = (candidates >= 0) & ((entries ^ hashes[pending]) <= _ROW_INDEX_MASK)
        is_hit[is_hit] = stored_ids[candidates[is_hit]] == ids[pending[is_hit]]
        row_indices[pending[is_hit]] = candidates[is_hit]
        continues = (candidates >= 0) & ~is_hit
        pending, slots = pending[continues], (slots[continues] + 1) % len(index)
    return row_indices


def page_in_records(index: Array, records: Array, ids: Array) -> None:
    """Waits until the records of these ids are in memory. Another thread may change both arrays meanwhile. Does nothing
    without the C function: numpy would hold the GIL while it waits for the disk."""
    if native_library is not None:
        table, row_indices = (records.ctypes.data, records.shape[1], len(records)), np.empty(len(ids), np.int64)
        native_library.paceline_fetch(
            index.ctypes.data, len(index) - 1, *table, ids.ctypes.data, len(ids), row_indices.ctypes.data
        )


def insert_ids_into_index(index: Array, ids: Array, first_row: int) -> None:
    """Inserts ids into the hash index, with consecutive row numbers starting at ``first_row``. Skips entries that are
    there already. The index must have room.
    """
    if native_library is not None:
        native_library.paceline_insert(index.ctypes.data, len(index) - 1, ids.ctypes.data, len(ids), first_row)
        return
    hashes = splitmix64(ids.view(np.uint64))
    entries = (hashes & ~_ROW_INDEX_MASK) | np.arange(first_row + 1, first_row + 1 + len(ids), dtype=np.uint64)
    slots = hashes.view(np.int64) & (len(index) - 1)
    while len(entries):
        is_free = index[slots] == 0
        index[slots[is_free]] = entries[is_free]  # if several ids want the same entry, one gets it
        continues = index[slots] != entries
        entries, slots = entries[continues], (slots[continues] + 1) % len(index)


def gather_records(records: Array, row_indices: Array, start: int, out: Array) -> None:
    """Copies n bytes from offset ``start`` of each ``records[row_indices]`` to ``out``, uint8 [len(places), n]. Skips
    negative indices.
    """
    if native_library is not None:
        table = records.ctypes.data + start, records.shape[1]
        native_library.paceline_gather(*table, row_indices.ctypes.data, len(row_indices), out.shape[1], out.ctypes.data)
    else:
        out[row_indices >= 0] = records[row_indices[row_indices >= 0], start : start + out.shape[1]]


def scatter_records(records: Array, row_indices: Array, new_records: Array) -> None:
    """Sets ``records[row_indices] = new_records``."""
    if native_library is not None:
        size = records.shape[1]
        native_library.paceline_scatter(
            records.ctypes.data, size, row_indices.ctypes.data, len(row_indices), size, new_records.ctypes.data
        )
    else:
        records[row_indices] = new_records


def initial_row_values(spec: TableSpec, ids: Array) -> Tensor:
    """Returns the values of untrained rows: [ids, width]. They depend on seed, id and column alone."""
    out, seed = np.empty((len(ids), spec.embedding_dim), np.float32), spec.seed % 2**64
    if native_library is not None:
        native_library.paceline_initial(ids.ctypes.data, len(ids), spec.embedding_dim, seed, out.ctypes.data)
    else:
        row_seeds = splitmix64(ids.view(np.uint64) + np.array([seed], np.uint64))
        columns = np.arange(spec.embedding_dim, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
        out[:] = (splitmix64(row_seeds[:, None] + columns) >> np.uint64(40)).astype(np.float32) * np.float32(2**-23) - 1
    return torch.from_numpy(out).to(DTYPES_BY_NAME[spec.dtype]).mul_(spec.init_scale)
