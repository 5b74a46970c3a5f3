"""Moves the private tensors of idle optimizers to the disk (``system/offloading.py``).

The tensors are found by following references, so that the buffers of every pace, codec and all-reduce are included.
"""

from __future__ import annotations

import gc
import mmap
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from operator import itemgetter
from typing import cast

import torch
from torch import nn, optim

from paceline.errors import format_offload_warning
from paceline.protocol.messages import SHOW_ONCE
from paceline.system.copy_on_write import find_private_pages
from paceline.system.offloading import offload_private_pages, writable_mappings
from paceline.system.process_memory import return_freed_memory_to_os

_MIN_BYTES = 32 << 10
_CONTAINERS = (dict, list, tuple, set, deque, optim.Optimizer, nn.Module)
_offloaded_storages: dict[int, torch.UntypedStorage] = {}  # by ``id``; they must not be freed


def offload_tensors(owners: Sequence[object], idle_indices: Container[int]) -> None:
    """Moves the tensors that the idle ones of ``owners`` refer to, except through objects and parameters that they
    share with the others. Raises OSError."""
    tensors_by_is_idle = _find_tensors(owners, idle_indices)
    kept = _storages(tensor for tensor in tensors_by_is_idle[False] if isinstance(tensor, nn.Parameter))
    private = [mapping.addresses for mapping in writable_mappings() if not mapping.is_shared]
    pages = list[range]()
    for address, storage in _storages(tensors_by_is_idle[True]).items():
        if address not in kept and (found := _resident_pages(address, address + storage.nbytes(), private)):
            _offloaded_storages[id(storage)] = storage
            pages += found
    offload_private_pages(pages)
    return_freed_memory_to_os()


@contextmanager
def warn_if_not_offloaded(show_notice: Callable[[str, str], None]) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        show_notice(format_offload_warning(error), SHOW_ONCE)


def _find_tensors(owners: Sequence[object], idle_indices: Container[int]) -> dict[bool, list[torch.Tensor]]:
    """Returns the tensors by whether their owner is idle. An object belongs to the owner that reaches it by the fewest
    references, and in a tie to one that is in use."""
    tensors: dict[bool, list[torch.Tensor]] = {False: [], True: []}
    visited = dict[int, object]()
    pending = deque(sorted(((index in idle_indices, owner) for index, owner in enumerate(owners)), key=itemgetter(0)))
    while pending:
        is_idle, item = pending.popleft()
        kind = type(item)
        is_followed = issubclass(kind, _CONTAINERS) or str(kind.__module__).startswith("paceline.")
        if kind in (torch.Tensor, nn.Parameter):
            tensors[is_idle].append(cast(torch.Tensor, item))
        elif is_followed and id(item) not in visited:
            visited[id(item)] = item
            pending.extend((is_idle, referent) for referent in gc.get_referents(item))
    return tensors


def _storages(tensors: Iterable[torch.Tensor]) -> dict[int, torch.UntypedStorage]:
    """Returns the storages of these tensors and their gradients, by address."""
    storages = [
        each.untyped_storage()
        for tensor in tensors
        for each in (tensor, tensor._grad if tensor.is_leaf else None)  # reads of ``grad`` count as the script's
        if each is not None and each.is_cpu and each.layout is torch.strided and not each.is_pinned()
    ]
    return {storage.data_ptr(): storage for storage in sorted(storages, key=len) if len(storage) >= _MIN_BYTES}


def _resident_pages(start: int, stop: int, private: Sequence[range]) -> list[range]:
    """Returns the whole pages of ``[start, stop)`` that take private memory. ``private``: all private mappings."""
    index = bisect_right(private, start, key=lambda addresses: addresses.start) - 1
    if index < 0 or start not in private[index]:
        return []
    first = start + -start % mmap.PAGESIZE
    spans = find_private_pages(first, max(first, stop - stop % mmap.PAGESIZE))
    return [range(*span) for span in spans if span[1] - span[0] >= _MIN_BYTES]
