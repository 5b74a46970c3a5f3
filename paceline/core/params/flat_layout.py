"""Describes where each parameter of an optimizer is stored in flat vectors.

There is one flat vector per dtype, and one more per dtype for parameters with sparse gradients, which are never copied
as a whole. Every parameter starts at a multiple of ALIGN values, so that vectorised kernels have no remainder. Workers
compare their layouts, and send them to parameter servers.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Container, Iterable
from functools import cache
from zlib import crc32

import msgspec
import torch
from torch import nn, optim
from torch._subclasses import FakeTensor

from paceline.core.params.c_calls import address_of, is_c_array, view_as_array
from paceline.errors import ConfigError
from paceline.protocol.partition import ALIGN, padded_size
from paceline.system.system_calls import libc

ACTIVE_ROWS_ATTRIBUTE = "_paceline_window"  # name of the attribute that marks the weight of a ``paceline.Embedding``
DTYPES_BY_NAME = {
    "float32": torch.float32,
    "float64": torch.float64,
    "bfloat16": torch.bfloat16,
    "float16": torch.float16,
    "complex64": torch.complex64,
    "complex128": torch.complex128,
    "int64": torch.int64,
    "int32": torch.int32,
    "int16": torch.int16,
    "int8": torch.int8,
    "uint8": torch.uint8,
    "bool": torch.bool,
}
_DTYPE_NAMES = {dtype: name for name, dtype in DTYPES_BY_NAME.items()}
_SPARSE_SUFFIX = " rows"


class ParameterEntry(msgspec.Struct, frozen=True):
    """A parameter's location in a flat vector: ``numel`` values from ``offset``, with this ``stride``.

    ``sparse_row_length``: the length of a table's rows if the gradient is sparse (core/params/sparse_gradients.py), 0
    if it is dense.
    """

    name: str
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: str
    group_index: int
    offset: int
    numel: int
    sparse_row_length: int = 0

    @property
    def vector_name(self) -> str:
        return self.dtype + _SPARSE_SUFFIX if self.sparse_row_length else self.dtype

    @property
    def split_alignment(self) -> int:
        """The parameter may be divided only at multiples of this many values, so that rows stay whole."""
        return math.lcm(ALIGN, self.sparse_row_length or 1)

    @property
    def num_sparse_rows(self) -> int:
        return self.numel // self.sparse_row_length if self.sparse_row_length else 0


class FlatLayout(msgspec.Struct, frozen=True):
    """The layout of an optimizer's parameters in flat vectors. ``vector_sizes``: each vector's padded length, by name.
    The name is the dtype, plus " rows" for parameters with sparse gradients.
    """

    entries: tuple[ParameterEntry, ...]
    vector_sizes: dict[str, int]

    @property
    def numel(self) -> int:
        return sum(entry.numel for entry in self.entries)

    @property
    def dense_vector_sizes(self) -> dict[str, int]:
        return {vector: size for vector, size in self.vector_sizes.items() if not vector.endswith(_SPARSE_SUFFIX)}

    def vector_byte_offsets(self) -> dict[str, int]:
        return vector_offsets_bytes(self.vector_sizes)

    def param_view(self, entry: ParameterEntry, vector: torch.Tensor) -> torch.Tensor:
        """Returns a view of the parameter in its flat ``vector``, in the parameter's own shape."""
        return vector.as_strided(entry.shape, entry.stride, vector.storage_offset() + entry.offset)


def decode_layout(data: bytes) -> FlatLayout:
    """Decodes the parameter layout that another process has sent. Raises ConfigError if it is invalid."""
    try:
        return msgspec.msgpack.decode(data, type=FlatLayout)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"received an invalid list of parameters: {error}") from None


def zeros_strided(shape: tuple[int, ...], stride: tuple[int, ...], dtype: str) -> torch.Tensor:
    return torch.empty_strided(shape, stride, dtype=DTYPES_BY_NAME[dtype], device="cpu").zero_()


def vector_offsets_bytes(sizes: dict[str, int]) -> dict[str, int]:
    """Returns each vector's offset in bytes, if all are stored back to back. The key "" maps to the total size."""
    offset = 0
    offsets = {}
    for vector, size in sizes.items():
        offsets[vector] = offset
        offset += size * vector_dtype(vector).itemsize
        offset += -offset % 64
    return offsets | {"": offset}


def vector_dtype(vector: str) -> torch.dtype:
    return DTYPES_BY_NAME[vector.removesuffix(_SPARSE_SUFFIX)]


def dtype_name(dtype: torch.dtype, what: str) -> str:
    name = _DTYPE_NAMES.get(dtype)
    if name is None:
        raise ConfigError(f"{what} has dtype {dtype}; it must be one of: {', '.join(DTYPES_BY_NAME)}")
    return name


def build_layout(tensors: Iterable[tuple[str, int, torch.Tensor]], sparse_ids: Container[int] = ()) -> FlatLayout:
    """Lays out ``tensors``, given as (name, parameter group, tensor), in flat vectors. ``sparse_ids``: ids of tensors
    with sparse gradients, which must be 2-D and contiguous. Raises ConfigError if workers cannot share a tensor.
    """
    entries: list[ParameterEntry] = []
    sizes: dict[str, int] = {}
    address_ranges: list[tuple[int, int, str]] = []
    for name, group, tensor in tensors:
        if isinstance(tensor, nn.parameter.UninitializedParameter | nn.parameter.UninitializedBuffer):
            raise ConfigError(
                f"parameter {name} is lazy and has no shape yet",
                fix="run one forward pass before run.wrap: model(batch)",
            )
        dtype = dtype_name(tensor.dtype, f"parameter {name}")
        if tensor.layout is not torch.strided:
            raise ConfigError(
                f"parameter {name} has layout {tensor.layout}; it must be dense (torch.strided)",
                fix="convert it before run.wrap: nn.Parameter(tensor.to_dense())",
            )
        address_ranges.append((*_address_range(tensor), name))
        shape = tuple(tensor.shape)
        stride = dense_stride(tensor)
        row_length = shape[1] if id(tensor) in sparse_ids else 0
        vector = dtype + _SPARSE_SUFFIX if row_length else dtype
        offset = sizes.get(vector, 0)
        entries.append(ParameterEntry(name, shape, stride, dtype, group, offset, tensor.numel(), row_length))
        sizes[vector] = offset + padded_size(tensor.numel())
    _check_no_overlap(address_ranges)
    return FlatLayout(tuple(entries), sizes)


def is_bitwise_equal(a: torch.Tensor, b: torch.Tensor) -> bool:
    """True if two tensors of the same dtype are bitwise equal. Three times as fast as torch.equal."""
    if not (is_c_array(a, a.dtype) and is_c_array(b, b.dtype)):
        return a.device == b.device and torch.equal(a, b)
    return a.nbytes == b.nbytes and load_memcmp()(address_of(a, a.dtype), address_of(b, b.dtype), a.nbytes) == 0


def checksum(tensor: torch.Tensor) -> int:
    flat = tensor.detach().cpu().contiguous().view(-1)
    if not flat.numel():
        return 0
    return crc32(view_as_array(flat.view(torch.uint8)).data)


@cache
def load_memcmp() -> Callable[[int, int, int], int]:
    """Returns C's memcmp. Cached, since looking up the symbol takes longer than comparing 100 KB."""
    compare = libc()["memcmp"]
    compare.argtypes = (ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)
    return compare


def _address_range(tensor: torch.Tensor) -> tuple[int, int]:
    """Returns the start and end address of a tensor's memory. For a tensor with gaps (such as a matrix column), the
    range covers only the first value. Returns (0, 0) for a FakeTensor, which has no memory."""
    if isinstance(tensor, FakeTensor):
        return 0, 0
    extent = sum((n - 1) * step for n, step in zip(tensor.shape, tensor.stride(), strict=True)) + 1
    values = extent if 0 < extent <= tensor.numel() else min(tensor.numel(), 1)
    return tensor.data_ptr(), tensor.data_ptr() + values * tensor.element_size()


def _check_no_overlap(address_ranges: list[tuple[int, int, str]]) -> None:
    """Raises ConfigError if two parameters share memory: each would get its own copy, and the copies would diverge."""
    last_stop = 0
    last_name = ""
    for start, stop, name in sorted(span for span in address_ranges if span[0] < span[1]):
        if start < last_stop:
            raise ConfigError(
                f"parameters {last_name} and {name} are two Parameter objects with the same memory",
                fix="tie weights by assigning the same Parameter: decoder.weight = encoder.weight",
            )
        if stop > last_stop:
            last_stop = stop
            last_name = name


def describe_mismatch(layout: FlatLayout, other: FlatLayout, label: str, other_label: str) -> str:
    """Describes the first difference between two workers' parameter layouts. Returns "" if they are equal."""
    for a, b in zip(layout.entries, other.entries, strict=False):
        if a != b:
            text = _format_entry_for_mismatch(a, b)
            other_text = _format_entry_for_mismatch(b, a)
            if text == other_text:
                return f"{a.name} has another memory layout on {label} than on {other_label}"
            return f"{text} on {label}, {other_text} on {other_label}"
    if len(layout.entries) != len(other.entries):
        return f"{len(layout.entries)} parameters on {label}, {len(other.entries)} on {other_label}"
    return ""


def _format_entry_for_mismatch(entry: ParameterEntry, other: ParameterEntry) -> str:
    rows = " with sparse gradients" if entry.sparse_row_length else ""
    group = f" in parameter group {entry.group_index}" if entry.group_index != other.group_index else ""
    return f"{entry.name} {list(entry.shape)} {entry.dtype}{rows}{group}"


def trainable_parameters(optimizer: optim.Optimizer) -> list[tuple[int, nn.Parameter]]:
    """Returns (parameter group's index, parameter) for all parameters that the optimizer trains."""
    indexed = [(group_index, p) for group_index, group in enumerate(optimizer.param_groups) for p in group["params"]]
    return [(group_index, p) for group_index, p in indexed if not is_excluded_from_layout(p)]


def is_remote(tensor: torch.Tensor) -> bool:
    """True if the tensor's values are on another host (``network/remote_tensors.py``)."""
    return getattr(tensor, "is_remote", False)


def is_active_rows_weight(tensor: torch.Tensor) -> bool:
    """True for the ``weight`` of a ``paceline.Embedding``, which holds only the rows looked up in the current step."""
    return hasattr(tensor, ACTIVE_ROWS_ATTRIBUTE)


def is_excluded_from_layout(parameter: torch.Tensor) -> bool:
    """True if the parameter is not kept in the run's shared memory: it gets no gradient, or is stored elsewhere."""
    return (
        is_remote(parameter)
        or is_active_rows_weight(parameter)
        or (not parameter.requires_grad and parameter.grad is None)
    )


def unique_parameter_names(tensors: Iterable[torch.Tensor], models: Iterable[nn.Module]) -> dict[int, str]:
    """Returns id -> name for those ``tensors`` that are parameters of the models. The names are unique, since
    checkpoints store tensors by name: if a model repeats a parameter name of an earlier model, its names get a prefix,
    as in ``model1.0.weight``."""
    tensor_ids = {id(tensor) for tensor in tensors}
    names: dict[int, str] = {}
    for model_index, model in enumerate(models):
        model_names = {
            id(parameter): name
            for name, parameter in model.named_parameters()
            if id(parameter) in tensor_ids and id(parameter) not in names
        }
        prefix = "" if set(names.values()).isdisjoint(model_names.values()) else f"model{model_index}."
        names |= {key: prefix + name for key, name in model_names.items()}
    return names


def dense_stride(tensor: torch.Tensor) -> tuple[int, ...]:
    """Returns the tensor's strides if its memory has no gaps (as with channels_last), else contiguous ones."""
    if tensor.numel() and not tensor.is_contiguous():
        steps = sorted((s, n) for s, n in zip(tensor.stride(), tensor.shape, strict=True) if n != 1)
        expected = 1
        for step, length in steps:
            if step != expected:
                break
            expected *= length
        else:
            return tuple(tensor.stride())
    strides = []
    step = 1
    for length in reversed(tensor.shape):
        strides.append(step)
        step *= max(length, 1)
    return tuple(reversed(strides))
