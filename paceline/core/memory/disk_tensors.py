"""Keeps large tensors in files, so that a script can build a model that is larger than the host's memory.

When memory is short, the kernel writes these tensors to the disk.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from paceline.core.patches import patch_list
from paceline.system.offloading import disk_temp_directory
from paceline.system.process_memory import return_freed_memory_to_os
from paceline.system.segment import reserve_and_map_file

_MIN_FILE_BYTES = 1 << 20  # smaller tensors stay in memory
_IN_FILE_ATTRIBUTE = "_paceline_in_file"
# Without it, threads of Transformers 5.27 convert a whole checkpoint in memory, ahead of its move to files.
_SEQUENTIAL_LOAD_VARIABLE = "HF_DEACTIVATE_ASYNC_LOAD"
# torch's own ``data`` property, saved because paceline may override it to detect changes.
_original_data_property: Any = torch.Tensor.data


def file_backed_zeros(shape: torch.Size, dtype: torch.dtype) -> Tensor:
    """Returns a tensor of zeros, in an unnamed file if it is large. Raises HostError."""
    size = shape.numel() * dtype.itemsize
    if size < _MIN_FILE_BYTES:
        return torch.zeros(shape, dtype=dtype, device="cpu")
    directory = disk_temp_directory()
    with tempfile.TemporaryFile(dir=directory) as file:
        memory = reserve_and_map_file(file.fileno(), size, directory)
        return torch.frombuffer(memory, dtype=dtype).view(shape)


def move_to_file_if_large(tensor: Tensor) -> Tensor:
    """Returns the tensor, or a copy in a file if it is large."""
    return file_backed_zeros(tensor.shape, tensor.dtype).copy_(tensor) if tensor.nbytes >= _MIN_FILE_BYTES else tensor


def is_in_file(parameter: Tensor) -> bool:
    return getattr(parameter, _IN_FILE_ATTRIBUTE, None) == parameter.data_ptr()


@contextmanager
def file_backed_parameters() -> Iterator[None]:
    """Within the ``with`` block, moves each large parameter to a file when a module registers the parameter."""

    def register(original: Callable[..., None], module: nn.Module, name: str, param: nn.Parameter | None) -> None:
        original(module, name, param)
        if param is None or hasattr(param, _IN_FILE_ATTRIBUTE) or param.device.type != "cpu":
            return
        if param.nbytes >= _MIN_FILE_BYTES and param.is_contiguous():
            _original_data_property.__set__(param, move_to_file_if_large(param.detach()))
            setattr(param, _IN_FILE_ATTRIBUTE, param.data_ptr())  # tied weights are registered twice
            return_freed_memory_to_os()

    patch_list.PARAMETERS_IN_FILES.wrap("register_parameter", register)
    is_load_configured = _SEQUENTIAL_LOAD_VARIABLE in os.environ
    os.environ.setdefault(_SEQUENTIAL_LOAD_VARIABLE, "1")
    try:
        yield
    finally:
        if not is_load_configured:
            os.environ.pop(_SEQUENTIAL_LOAD_VARIABLE, None)
        patch_list.PARAMETERS_IN_FILES.unwrap("register_parameter")
