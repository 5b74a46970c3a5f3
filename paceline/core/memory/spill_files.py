"""Writes copies of large tensors to unnamed files, and reads them as memory-mapped tensors.

Such a copy is in the page cache, which the kernel frees when memory is short. A killed process leaves no file behind.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from paceline.system.file_io import free_disk_bytes
from paceline.system.host_limits import page_cache_capacity_bytes
from paceline.system.nameless_files import open_linkable_file
from paceline.system.offloading import disk_temp_directory

if TYPE_CHECKING:
    from collections.abc import Buffer

MIN_SPILL_BYTES = 16 << 20
_CHUNK_BYTES = 4 << 20
_SYNC_INTERVAL_BYTES = 16 << 20
_ALIGNMENT_BYTES = 64


def is_worth_spilling(tensors: Iterable[torch.Tensor]) -> bool:
    return total_bytes(tensors) >= MIN_SPILL_BYTES


def total_bytes(tensors: Iterable[torch.Tensor]) -> int:
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors)


def read_only_copies[Key](tensors: Mapping[Key, torch.Tensor]) -> dict[Key, torch.Tensor]:
    """Returns copies on the CPU that must never be written to. They are in a file if they are large, and the disk has
    room."""
    plain = {key: tensor for key, tensor in tensors.items() if _is_plain(tensor)}
    spilled = {}
    if is_worth_spilling(plain.values()):
        with suppress(OSError):
            spilled = dict(zip(plain, _spill_and_map([*plain.values()]), strict=True))
    return {
        key: spilled[key] if key in spilled else each.detach().to("cpu", copy=True) for key, each in tensors.items()
    }


def _is_plain(tensor: torch.Tensor) -> bool:
    return type(tensor.detach()) is torch.Tensor and tensor.layout == torch.strided and not tensor.is_quantized


def _spill_and_map(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    fd = spill(tensors)
    try:
        memory = memoryview(mmap.mmap(fd, 0, access=mmap.ACCESS_READ))
    finally:
        os.close(fd)
    return [
        read_only_tensor(memory[start : start + tensor.nbytes], tensor.dtype, tensor.shape)
        for tensor, start in zip(tensors, aligned_offsets(tensors), strict=False)
    ]


def aligned_offsets(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Returns the offset of each tensor in a buffer that holds them all, followed by the buffer's size."""
    offsets = [0]
    for tensor in tensors:
        offsets.append(offsets[-1] + -(-total_bytes([tensor]) // _ALIGNMENT_BYTES) * _ALIGNMENT_BYTES)
    return offsets


def spill(tensors: Sequence[torch.Tensor]) -> int:
    """Writes tensors to a temporary file, at their ``aligned_offsets``. Returns its descriptor. Raises OSError."""

    def chunks() -> Iterator[bytes | memoryview]:
        for tensor in tensors:
            yield from iter_tensor_bytes(tensor)
            yield bytes(-tensor.nbytes % _ALIGNMENT_BYTES)

    return write_unnamed_file(Path(disk_temp_directory()), chunks(), total_bytes(tensors))


def write_unnamed_file(directory: Path, chunks: Iterable[bytes | memoryview], size_bytes: int) -> int:
    """Writes about ``size_bytes`` to a new file on the disk of ``directory``, and returns its descriptor. Raises
    OSError."""
    if size_bytes > free_disk_bytes(directory):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    # The kernel cannot free a page before it is on disk, and cgroup version 1 does not slow down a writer.
    should_sync = 4 * size_bytes > page_cache_capacity_bytes()
    unsynced_bytes = 0
    fd = open_linkable_file(directory)
    try:
        for chunk in chunks:
            rest = memoryview(chunk)
            while rest:
                rest = rest[os.write(fd, rest) :]
            unsynced_bytes += len(chunk)
            if should_sync and unsynced_bytes >= _SYNC_INTERVAL_BYTES:
                os.fsync(fd)
                unsynced_bytes = 0
    except BaseException:  # also for KeyboardInterrupt
        os.close(fd)
        raise
    return fd


def iter_tensor_bytes(tensor: torch.Tensor) -> Iterator[memoryview]:
    """Yields a dense tensor's values in C order. Copies only a few MB at a time, from any device and with any
    strides."""
    tensor = tensor.detach()
    if tensor.nbytes > _CHUNK_BYTES:
        num_rows = _CHUNK_BYTES // tensor[0].nbytes
        for part in tensor.split(num_rows) if num_rows else tensor.unbind():
            yield from iter_tensor_bytes(part)
    elif tensor.numel():
        values = tensor.cpu().resolve_conj().resolve_neg().contiguous()
        # ``numpy()`` would mark the script's storage as not resizable.
        yield _view_memory(values.data_ptr(), values.nbytes, owner=values)


def read_only_tensor(data: Buffer, dtype: torch.dtype, shape: Sequence[int] = (-1,)) -> torch.Tensor:
    """Returns a view of ``data`` that keeps it alive. PyTorch has no read-only tensors: a write may end the process."""
    array = np.frombuffer(memoryview(data), dtype=np.uint8)
    if not array.size:
        return torch.zeros(0, dtype=dtype, device="cpu").view(shape)
    # ``torch.frombuffer`` warns of a read-only buffer. A copy-on-write mapping would count towards ``ulimit -d``.
    return torch.frombuffer(_view_memory(array.ctypes.data, array.size, owner=array), dtype=dtype).view(shape)


def _view_memory(address: int, size_bytes: int, *, owner: object) -> memoryview:
    memory: Any = (ctypes.c_ubyte * size_bytes).from_address(address)
    memory.owner = owner
    return memoryview(memory).cast("B")
