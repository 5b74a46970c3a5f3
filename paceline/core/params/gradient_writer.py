"""Copies dense float32 gradients to a worker's shared memory with C code (gradients.c), skipping blocks of zeros."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence

import torch

from paceline.core.params import compiled
from paceline.core.params.flat_layout import FlatLayout
from paceline.protocol.partition import ALIGN

FLOAT32_VECTOR_NAME = "float32"


class _DestinationStruct(ctypes.Structure):
    _fields_ = (("values", ctypes.c_void_p), ("is_zero", ctypes.c_void_p), ("size", ctypes.c_int64))


class GradientWriter:
    """Copies the gradients of all dense float32 parameters to the flat ``vector``. ``is_zero``: uint8, 1 for each block
    of ``vector`` that is known to be all zeros. Other code that writes to the vector must first clear these flags.
    """

    def __init__(self, layout: FlatLayout, vector: torch.Tensor, is_zero: torch.Tensor) -> None:
        self.param_indices = [
            index for index, entry in enumerate(layout.entries) if entry.vector_name == FLOAT32_VECTOR_NAME
        ]
        entries = [layout.entries[index] for index in self.param_indices]
        self._param_strides = [entry.stride for entry in entries]
        self._keepalive = vector, is_zero  # keeps the tensors alive: C has only their addresses
        values_address = vector.data_ptr()
        flags_address = is_zero.data_ptr()
        destinations = [
            _DestinationStruct(
                values_address + entry.offset * vector.itemsize, flags_address + entry.offset // ALIGN, entry.numel
            )
            for entry in entries
        ]
        self._destination_structs = (_DestinationStruct * len(destinations))(*destinations)
        self._source_pointers = (ctypes.c_void_p * len(destinations))()

    def write(self, gradients: Sequence[torch.Tensor | None]) -> bool | None:
        """Copies the gradients, one per parameter, and returns True if all values are finite. Writes nothing and
        returns None unless each is a plain float32 CPU tensor with its parameter's strides.
        """
        assert compiled.c_library is not None
        sources: list[ctypes.c_void_p | int | None] = []
        for param, stride in zip(self.param_indices, self._param_strides, strict=True):
            gradient = gradients[param]
            if gradient is not None and not _is_supported_gradient(gradient, stride):
                return None
            sources.append(None if gradient is None else gradient.data_ptr())
        self._source_pointers[:] = sources
        return bool(
            compiled.c_library.paceline_write_gradients(self._destination_structs, self._source_pointers, len(sources))
        )


def _is_supported_gradient(gradient: torch.Tensor, stride: tuple[int, ...]) -> bool:
    is_plain = type(gradient) is torch.Tensor and gradient.layout is torch.strided and gradient.is_cpu
    return is_plain and gradient.dtype is torch.float32 and gradient.stride() == stride and not gradient.is_neg()
