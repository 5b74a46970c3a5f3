"""Loads paceline's C libraries, and checks every tensor whose address is passed to C.

C cannot see a tensor's dtype, device or size, and a script may change torch's default dtype and device.
"""

from __future__ import annotations

import ctypes
from typing import Any

import numpy as np
import torch
from torch.utils.dlpack import from_dlpack, to_dlpack  # type: ignore[attr-defined]


class CompiledLibrary(ctypes.CDLL):
    """A library that hatch_build.py has compiled."""

    def __getitem__(self, name: str) -> Any:
        try:
            return super().__getitem__(name)
        except AttributeError:  # older clang, such as 14, exports ``target_clones`` functions under another name
            return super().__getitem__(f"{name}.ifunc")


def address_of(tensor: torch.Tensor, dtype: torch.dtype, numel: int = 0) -> int:
    """Returns the address at which C may read and write ``numel`` values of ``dtype``. Raises AssertionError (even
    under ``python -O``) unless the tensor holds that many such values in contiguous CPU memory."""
    if not is_c_array(tensor, dtype) or tensor.numel() < numel:
        raise AssertionError(
            f"C code needs {numel} or more contiguous {dtype} values on the CPU, but got {tensor.dtype} on "
            f"{tensor.device} with shape {tuple(tensor.shape)} and strides {tensor.stride()}"
        )
    return tensor.data_ptr()


def view_as_array(tensor: torch.Tensor) -> np.ndarray[Any, Any]:
    """Like ``tensor.numpy()``, for a tensor that may be the script's. Drop the array before the script continues."""
    return alias_storage(tensor).numpy()


def alias_storage(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the same memory under another storage, so that ``numpy()`` leaves the script's own storage resizable.
    The observers of quantization-aware training resize theirs."""
    return from_dlpack(to_dlpack(tensor)) if type(tensor) is torch.Tensor else tensor


def is_c_array(tensor: torch.Tensor | None, dtype: torch.dtype) -> bool:
    """True if the tensor has this dtype, and is contiguous and on the CPU."""
    return tensor is not None and tensor.dtype is dtype and tensor.is_cpu and tensor.is_contiguous()


def strided_address_of(tensor: torch.Tensor, dtype: torch.dtype, stride: tuple[int, ...], numel: int) -> int | None:
    """Returns the tensor's address if it is a plain CPU tensor with this dtype, strides and size; otherwise None."""
    is_plain = type(tensor) is torch.Tensor and tensor.layout is torch.strided and tensor.is_cpu and not tensor.is_neg()
    is_expected = is_plain and tensor.dtype is dtype and tensor.stride() == stride and tensor.numel() == numel
    return tensor.data_ptr() if is_expected else None
