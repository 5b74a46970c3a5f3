"""Frees the coordinator's buffer for a remote worker's gradient while the hosts average gradients among themselves."""

from __future__ import annotations

from paceline.core.memory.worker_slot import WorkerSlot
from paceline.errors import format_warning
from paceline.system.host_limits import page_cache_capacity_bytes
from paceline.system.process_memory import discard_shared_pages, return_freed_memory_to_os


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
            self.release()

    def release(self) -> None:
        """Frees the gradient even if the last step has used it. Has the precondition of ``after_step``."""
        for vector in self._slot.gradient.values():
            discard_shared_pages(vector.data_ptr(), vector.nbytes)
        return_freed_memory_to_os()  # of the steps in which this proxy has updated a shard


def missing_memory_warning(slot: WorkerSlot, num_remote_workers: int) -> str:
    """Returns a warning if this host has no room for the gradients of all remote workers; else ""."""
    needed_bytes = num_remote_workers * sum(vector.nbytes for vector in slot.gradient.values())
    free_bytes = page_cache_capacity_bytes()
    if needed_bytes <= free_bytes:
        return ""
    return format_warning(
        f"the first machine may run out of memory: it has {free_bytes / 1e6:,.0f} MB left, "
        f"and some steps need {needed_bytes / 1e6:,.0f} MB more",
        why="after a fault, and while a worker has no batch, it receives the gradient of each remote worker",
        fix="put the machine with the most memory first, or use fewer workers",
    )
