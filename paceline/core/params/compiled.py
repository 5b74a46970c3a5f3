"""Calls the C code in this folder. If hatch_build.py has not compiled it, torch does the same work."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from pathlib import Path

import torch

_DTYPES = {torch.float32: "float32", torch.float64: "float64"}


class _Average(ctypes.Structure):
    _fields_ = (
        ("values", ctypes.c_void_p),
        ("is_zero", ctypes.c_void_p),
        ("shares", ctypes.c_void_p),
        ("pieces", ctypes.c_int64),
        ("counts", ctypes.c_int64 * 2),
        ("share", ctypes.c_float),
        ("factor", ctypes.c_float),
    )


class _Source(ctypes.Structure):
    _fields_ = (
        ("numbers", ctypes.c_void_p),
        ("values", ctypes.c_void_p),
        ("count", ctypes.c_int64),
        ("share", ctypes.c_double),
    )


def _load() -> ctypes.CDLL | None:
    at, number = ctypes.c_void_p, ctypes.c_int64
    try:
        library = ctypes.CDLL(str(Path(__file__).with_name("libcompiled.so")))
        library.paceline_step.argtypes = [at, at, number, at, number, at, at]
        library.paceline_write_gradients.argtypes = [at, at, number]
    except (OSError, AttributeError):  # not compiled, or compiled from older sources
        return None
    library.paceline_save.argtypes = [at, number, at, number, number, number, at, at]
    library.paceline_stamp.argtypes = [at, at, number, number, number, number]
    for name in _DTYPES.values():
        getattr(library, f"paceline_add_{name}").argtypes = [at, number, at, number, number, number, ctypes.c_double]
        for kind in ("adagrad", "adam"):
            step = getattr(library, f"paceline_{kind}_{name}")
            step.argtypes = [at, at, at, number, number, at, at, number, *[ctypes.c_double] * 4]
    library.paceline_save.restype = library.paceline_write_gradients.restype = number
    return library


native = _load()


def step(kind: str, tensors: Sequence[torch.Tensor], indices: torch.Tensor, values: torch.Tensor, *how: float) -> None:
    """Applies a sparse Adagrad or Adam step (``kind``) to ``tensors``: a table and its two state tensors.

    ``values`` [n, row length] is the gradient of the rows ``indices`` int64[n], which are unique. ``how``: learning
    rate, eps, 1 - beta1 and 1 - beta2.
    """
    table, indices, values = tensors[0], indices.contiguous(), values.contiguous()
    assert all(one.is_contiguous() and one.dtype == values.dtype for one in tensors)
    places = [one.data_ptr() for one in tensors]
    call = getattr(native, f"paceline_{kind}_{_DTYPES[table.dtype]}")
    call(*places, len(table), table.shape[1], indices.data_ptr(), values.data_ptr(), len(indices), *how)


class Unaveraged:
    """The workers' gradients, which steps.c averages while it updates the parameters; with two hosts, per host first.

    ``gradients``: float32 tensors by host, worker and parameter slice. ``is_zero``: by worker and slice, flags for the
    blocks of values that are all zero.
    """

    def __init__(
        self, gradients: Sequence[Sequence[Sequence[torch.Tensor]]], is_zero: Sequence[Sequence[torch.Tensor]] = ()
    ) -> None:
        self._held = gradients, is_zero  # keeps the tensors alive: C has only their addresses
        sources = [source for host in gradients for source in host]
        pieces, counts = len(sources[0]), [*map(len, gradients), 0][:2]
        self._values = (ctypes.c_void_p * (len(sources) * pieces))(
            *(one.data_ptr() for all_ in sources for one in all_)
        )
        flags = [one.data_ptr() for source in is_zero for one in source]
        self._is_zero = (ctypes.c_void_p * len(self._values))(*flags)
        self._shares = (ctypes.c_float * len(sources))()
        at = ctypes.addressof
        self._average = _Average(
            at(self._values), at(self._is_zero), at(self._shares), pieces, (ctypes.c_int64 * 2)(*counts), 0.0, 1.0
        )
        self.place = at(self._average)

    def set(self, shares: Sequence[float], share: float = 0.0, factor: float = 1.0) -> None:
        """Sets the averaging coefficients: ``shares`` for each worker within its host, and ``share`` for the second
        host. ``factor`` scales the result.
        """
        self._shares[:] = list(shares)
        self._average.share, self._average.factor = share, factor


class PushedRows:
    """Several workers' sparse gradients for rows ``[first, stop)`` of a table. The per-row tensors ``table`` and
    ``stamps`` that its methods take must begin at row ``first``.
    """

    def __init__(
        self,
        areas: Sequence[torch.Tensor],
        values: Sequence[torch.Tensor],
        shares: Sequence[float],
        first: int,
        stop: int,
    ) -> None:
        counts = [abs(int(area[0])) for area in areas]
        self.most = sum(counts)  # upper bound for the number of rows that change
        self._range = len(areas), first, stop
        self._held = areas, values  # keeps the tensors alive: C has only their addresses
        self._sources = (_Source * len(areas))(
            *(
                _Source(area.data_ptr() + area.itemsize, value.data_ptr(), count, share)
                for area, value, count, share in zip(areas, values, counts, shares, strict=True)
            )
        )

    def save(self, table: torch.Tensor, kept: torch.Tensor, saved: torch.Tensor) -> int:
        """Copies the rows that ``add`` will change to ``saved``, and their numbers to ``kept``. Returns how many."""
        assert native is not None
        size = table.stride(0) * table.itemsize
        count: int = native.paceline_save(
            table.data_ptr(), size, self._sources, *self._range, kept.data_ptr(), saved.data_ptr()
        )
        return count

    def stamp(self, stamps: torch.Tensor, stamp: int) -> None:
        """Records the step number ``stamp`` in ``stamps`` for each row that ``add`` will change."""
        assert native is not None
        native.paceline_stamp(stamps.data_ptr(), self._sources, *self._range, stamp)

    def add(self, table: torch.Tensor, rate: float) -> None:
        """Adds each worker's sparse gradient to the table in rank order, times ``rate`` and its averaging weight."""
        assert native is not None
        add = getattr(native, f"paceline_add_{_DTYPES[table.dtype]}")
        add(table.data_ptr(), table.stride(0), self._sources, *self._range, rate)
