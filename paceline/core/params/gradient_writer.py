"""Copies dense float32 gradients to a worker's shared memory with C code (gradients.c), skipping blocks of zeros."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence

import torch

from paceline.core.params import compiled
from paceline.core.params.flat_layout import FlatLayout
from paceline.protocol.partition import ALIGN

VECTOR = "float32"


class _Place(ctypes.Structure):
    _fields_ = (("values", ctypes.c_void_p), ("is_zero", ctypes.c_void_p), ("size", ctypes.c_int64))


class GradientWriter:
    """Copies the gradients of all dense float32 parameters to the flat ``vector``. ``is_zero``: uint8, 1 for each block
    of ``vector`` that is known to be all zeros. Other code that writes to the vector must first clear these flags.
    """

    def __init__(self, table: FlatLayout, vector: torch.Tensor, is_zero: torch.Tensor) -> None:
        self.params = [index for index, entry in enumerate(table.entries) if entry.vector == VECTOR]
        entries = [table.entries[index] for index in self.params]
        self._strides = [entry.stride for entry in entries]
        self._held = vector, is_zero  # keeps the tensors alive: C has only their addresses
        values, zeros = vector.data_ptr(), is_zero.data_ptr()
        places = [
            _Place(values + one.offset * vector.itemsize, zeros + one.offset // ALIGN, one.size) for one in entries
        ]
        self._places, self._sources = (_Place * len(places))(*places), (ctypes.c_void_p * len(places))()

    def write(self, gradients: Sequence[torch.Tensor | None]) -> bool | None:
        """Copies the gradients, one per parameter, and returns True if all values are finite. Writes nothing and
        returns None unless each is a plain float32 CPU tensor with its parameter's strides.
        """
        assert compiled.native is not None
        sources: list[ctypes.c_void_p | int | None] = []
        for param, stride in zip(self.params, self._strides, strict=True):
            gradient = gradients[param]
            if gradient is not None and not _fits(gradient, stride):
                return None
            sources.append(None if gradient is None else gradient.data_ptr())
        self._sources[:] = sources
        return bool(compiled.native.paceline_write_gradients(self._places, self._sources, len(sources)))


def _fits(gradient: torch.Tensor, stride: tuple[int, ...]) -> bool:
    is_plain = type(gradient) is torch.Tensor and gradient.layout is torch.strided and gradient.is_cpu
    return is_plain and gradient.dtype is torch.float32 and gradient.stride() == stride and not gradient.is_neg()
