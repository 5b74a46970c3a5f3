"""Returns the heap pages of gradients that have been copied to shared memory.

A freed block is too small for an aligned block of the same size (``posix_memalign`` in glibc 2.36). So the next layer's
gradient takes new memory, and the heap would grow by the model's size although no gradient stays there.
"""

from __future__ import annotations

import sys

import torch

from paceline.system import allocator
from paceline.system.process_memory import count_page_faults, discard_huge_pages
from paceline.system.segment import HUGE_PAGE_BYTES, PAGE_BYTES

_MAX_FAULTS_PER_PAGE = 0.25  # small pages take 1, huge pages 1/512
_MAX_SLOW_STEPS = 4


class PageReleaser:
    """Releases the pages of tensors that nothing refers to any more. Stops if the memory does not come back in huge
    pages, since faults of small pages would slow down each step."""

    def __init__(self) -> None:
        self._storage: torch.UntypedStorage | None = None
        self._released_bytes = 0  # in this step
        self._num_faults = count_page_faults()
        self._num_slow_steps = 0  # in a row

    def release_later(self, tensor: torch.Tensor) -> None:
        """Keeps the memory of this CPU tensor until ``release``."""
        storage = tensor.untyped_storage()
        is_in_heap = storage.resizable() and HUGE_PAGE_BYTES < storage.nbytes() < allocator.MMAP_THRESHOLD_BYTES
        if is_in_heap and self._num_slow_steps < _MAX_SLOW_STEPS:
            self._storage = storage

    def release(self) -> None:
        if self._storage is None:
            return
        # The two references are the attribute and the argument.
        if torch._C._storage_Use_Count(self._storage._cdata) == 1 and sys.getrefcount(self._storage) == 2:
            self._released_bytes += discard_huge_pages(self._storage.data_ptr(), self._storage.nbytes())
        self._storage = None

    def after_step(self) -> None:
        previous, self._num_faults = self._num_faults, count_page_faults()
        if self._released_bytes:
            is_slow = self._num_faults - previous > _MAX_FAULTS_PER_PAGE * self._released_bytes / PAGE_BYTES
            self._num_slow_steps = self._num_slow_steps + 1 if is_slow else 0
        self._released_bytes = 0
