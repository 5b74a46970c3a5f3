"""Frees the coordinator's buffer for a remote worker's gradient while the hosts average gradients among themselves."""

from __future__ import annotations

import mmap

from paceline.core.memory.worker_slot import WorkerSlot
from paceline.system.process_memory import return_freed_memory_to_os
from paceline.system.segment import HUGE_PAGE_BYTES
from paceline.system.system_calls import libc


class SlotReleaser:
    """Frees the gradient in the ``slot`` of worker ``rank`` after a step that has not needed it.

    The pages return when the worker next sends its own gradient. It then sends all values, so none is missing.
    """

    def __init__(self, slot: WorkerSlot, rank: int) -> None:
        self._slot = slot
        self._rank = rank
        self._may_have_pages = True

    def after_step(self, step: int) -> None:
        """Call it when all shards have applied ``step``, and before the worker may send another gradient."""
        if not self._slot.has_pushed_gradient(step) or self._slot.aggregator_rank(step) in (None, self._rank):
            self._may_have_pages = True
        elif self._may_have_pages:
            self._may_have_pages = False
            for vector in self._slot.gradient.values():
                _free_shared_pages(vector.data_ptr(), vector.nbytes)
            return_freed_memory_to_os()  # of the steps in which this proxy has updated a shard


def _free_shared_pages(address: int, size_bytes: int) -> None:
    """Frees the whole huge pages within a range of shared memory, for all processes. They read as zeros afterwards."""
    start = -(-address // HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES
    stop = (address + size_bytes) // HUGE_PAGE_BYTES * HUGE_PAGE_BYTES
    if start < stop:
        libc().madvise(start, stop - start, mmap.MADV_REMOVE)  # if the kernel refuses, the pages just stay
