"""Calls the C code in this directory. If hatch_build.py has not compiled it, callers fall back to torch."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from pathlib import Path

import torch

from paceline.core.params.c_calls import CompiledLibrary, address_of, strided_address_of
from paceline.protocol.partition import ALIGN

_DTYPE_NAMES = {torch.float32: "float32", torch.float64: "float64"}


class _AverageInputsStruct(ctypes.Structure):
    _fields_ = (
        ("values", ctypes.c_void_p),
        ("is_zero", ctypes.c_void_p),
        ("shares", ctypes.c_void_p),
        ("pieces", ctypes.c_int64),
        ("counts", ctypes.c_int64 * 2),
        ("share", ctypes.c_float),
        ("factor", ctypes.c_float),
    )


class _SparseSourceStruct(ctypes.Structure):
    _fields_ = (
        ("numbers", ctypes.c_void_p),
        ("values", ctypes.c_void_p),
        ("count", ctypes.c_int64),
        ("share", ctypes.c_double),
    )


def _load_library() -> ctypes.CDLL | None:
    pointer = ctypes.c_void_p
    int64 = ctypes.c_int64
    try:
        library = CompiledLibrary(str(Path(__file__).with_name("libcompiled.so")))
        library.paceline_step.argtypes = [pointer, pointer, int64, pointer, int64, pointer, pointer]
        library.paceline_write_gradients.argtypes = [pointer, pointer, int64]
        library.paceline_copy_non_temporal.argtypes = [pointer, pointer, int64]
        library.paceline_merge_free_blocks.argtypes = []
        library.paceline_write_fragment.argtypes = [int64, *[pointer] * 4]
        library.paceline_apply_fragment.argtypes = [int64, *[pointer] * 4]
    except (OSError, AttributeError):  # not compiled, or compiled from older sources
        return None
    library.paceline_save.argtypes = [pointer, int64, pointer, int64, int64, int64, pointer, pointer]
    library.paceline_stamp.argtypes = [pointer, pointer, int64, int64, int64, int64]
    for name in _DTYPE_NAMES.values():
        getattr(library, f"paceline_add_{name}").argtypes = [
            pointer,
            int64,
            pointer,
            int64,
            int64,
            int64,
            ctypes.c_double,
        ]
        for kind in ("adagrad", "adam"):
            step = getattr(library, f"paceline_{kind}_{name}")
            step.argtypes = [pointer, pointer, pointer, int64, int64, pointer, pointer, int64, *[ctypes.c_double] * 4]
    library.paceline_save.restype = int64
    library.paceline_write_gradients.restype = int64
    return library


c_library = _load_library()


def merge_free_heap_blocks() -> None:
    """Lets malloc reuse the memory of tensors that this thread has just freed (heap.c)."""
    if c_library is not None:
        c_library.paceline_merge_free_blocks()


def copy_non_temporal(target: torch.Tensor, source: torch.Tensor) -> None:
    """Copies ``source`` to ``target``, bypassing the CPU's cache if possible. The two must not overlap."""
    addresses = [strided_address_of(t, target.dtype, target.stride(), target.numel()) for t in (target, source)]
    if c_library is not None and all(addresses) and target.is_contiguous() and target.is_floating_point():
        c_library.paceline_copy_non_temporal(*addresses, target.nbytes)
    else:
        target.copy_(source)


def try_fragment_kernel(name: str, tensors: Sequence[torch.Tensor]) -> bool:
    """Calls a function of fragments.c. Returns False unless all tensors are float32 on the CPU, and laid out as the
    last one, which must have no gaps. They must not overlap."""
    numel = tensors[-1].numel()
    addresses = [strided_address_of(tensor, torch.float32, tensors[-1].stride(), numel) for tensor in tensors]
    if c_library is None or not all(addresses):
        return False
    getattr(c_library, f"paceline_{name}_fragment")(numel, *addresses)
    return True


def sparse_optimizer_step(
    algorithm: str,
    tensors: Sequence[torch.Tensor],
    indices: torch.Tensor,
    values: torch.Tensor,
    *hyperparameters: float,
) -> None:
    """Applies a sparse Adagrad or Adam step (``algorithm``) to ``tensors``: a table and its two state tensors.

    ``values`` [n, row length] is the gradient of the rows ``indices`` int64[n], which are unique. ``hyperparameters``:
    learning rate, eps, 1 - beta1 and 1 - beta2.
    """
    table = tensors[0]
    indices = indices.contiguous()
    values = values.contiguous()
    addresses = [address_of(tensor, table.dtype, table.numel()) for tensor in tensors]
    rows = address_of(indices, torch.int64), address_of(values, table.dtype, len(indices) * table.shape[1])
    call = getattr(c_library, f"paceline_{algorithm}_{_DTYPE_NAMES[table.dtype]}")
    call(*addresses, len(table), table.shape[1], *rows, len(indices), *hyperparameters)


class UnaveragedGradients:
    """The workers' gradients, which steps.c averages while it updates the parameters. With two hosts, it first averages
    within each host.

    ``gradients``: float32 tensors by host, worker and parameter slice. ``is_zero``: by worker and slice, flags for the
    blocks of values that are all zero.
    """

    def __init__(
        self, gradients: Sequence[Sequence[Sequence[torch.Tensor]]], is_zero: Sequence[Sequence[torch.Tensor]] = ()
    ) -> None:
        self._keepalive = gradients, is_zero  # keeps the tensors alive: C has only their addresses
        sources = [source for host in gradients for source in host]
        self.slice_sizes = [tensor.numel() for tensor in sources[0]]
        num_slices = len(self.slice_sizes)
        counts = [*map(len, gradients), 0][:2]
        self._gradient_pointers = (ctypes.c_void_p * (len(sources) * num_slices))(
            *(
                address_of(tensor, torch.float32, size)
                for source in sources
                for tensor, size in zip(source, self.slice_sizes, strict=True)
            )
        )
        flags = [
            address_of(tensor, torch.uint8, size // ALIGN)
            for source in is_zero
            for tensor, size in zip(source, self.slice_sizes, strict=True)
        ]
        self._zero_flag_pointers = (ctypes.c_void_p * len(self._gradient_pointers))(*flags)
        self._averaging_weights = (ctypes.c_float * len(sources))()
        addressof = ctypes.addressof
        self._struct = _AverageInputsStruct(
            addressof(self._gradient_pointers),
            addressof(self._zero_flag_pointers),
            addressof(self._averaging_weights),
            num_slices,
            (ctypes.c_int64 * 2)(*counts),
            0.0,
            1.0,
        )
        self.struct_address = addressof(self._struct)

    def set_averaging_weights(
        self, weights: Sequence[float], second_host_weight: float = 0.0, scale: float = 1.0
    ) -> None:
        """Sets the averaging coefficients: ``weights`` for each worker within its host, and ``second_host_weight`` for
        the second host. ``scale`` scales the result.
        """
        self._averaging_weights[:] = list(weights)
        self._struct.share = second_host_weight
        self._struct.factor = scale


class UnaveragedSparseGradients:
    """Several workers' sparse gradients for rows ``[start, stop)`` of a table. The per-row tensors ``table`` and
    ``row_versions`` that its methods take must begin at row ``start``.
    """

    def __init__(
        self,
        index_buffers: Sequence[torch.Tensor],
        values: Sequence[torch.Tensor],
        weights: Sequence[float],
        start: int,
        stop: int,
    ) -> None:
        counts = [abs(int(index_buffer[0])) for index_buffer in index_buffers]
        self.max_changed_rows = sum(counts)  # upper bound for the number of rows that change
        self._num_sources_and_row_range = len(index_buffers), start, stop
        self._keepalive = index_buffers, values  # keeps the tensors alive: C has only their addresses
        self._dtype = values[0].dtype
        self._num_rows = stop - start
        self._source_structs = (_SparseSourceStruct * len(index_buffers))(
            *(
                _SparseSourceStruct(
                    address_of(index_buffer, torch.int64, 1 + count) + index_buffer.itemsize,
                    address_of(value, self._dtype),
                    count,
                    weight,
                )
                for index_buffer, value, count, weight in zip(index_buffers, values, counts, weights, strict=True)
            )
        )

    def back_up_rows(self, table: torch.Tensor, saved_indices: torch.Tensor, saved_rows: torch.Tensor) -> int:
        """Copies the rows that ``add_to_table`` will change to ``saved_rows``, and their indices to ``saved_indices``.
        Returns the number of rows."""
        assert c_library is not None
        row_bytes = table.stride(0) * table.itemsize
        count: int = c_library.paceline_save(
            self._table_address(table),
            row_bytes,
            self._source_structs,
            *self._num_sources_and_row_range,
            address_of(saved_indices, torch.int64, self.max_changed_rows),
            address_of(saved_rows, self._dtype, self.max_changed_rows * table.stride(0)),
        )
        return count

    def set_row_versions(self, row_versions: torch.Tensor, step: int) -> None:
        """Records the step number ``step`` in ``row_versions`` for each row that ``add_to_table`` will change."""
        assert c_library is not None
        address = address_of(row_versions, torch.int64, self._num_rows)
        c_library.paceline_stamp(address, self._source_structs, *self._num_sources_and_row_range, step)

    def add_to_table(self, table: torch.Tensor, rate: float) -> None:
        """Adds each worker's sparse gradient, times ``rate`` and its averaging weight, to the table in rank order."""
        assert c_library is not None
        add = getattr(c_library, f"paceline_add_{_DTYPE_NAMES[table.dtype]}")
        add(self._table_address(table), table.stride(0), self._source_structs, *self._num_sources_and_row_range, rate)

    def _table_address(self, table: torch.Tensor) -> int:
        return address_of(table, self._dtype, self._num_rows * table.stride(0))
