"""Finds out which batch a script trains on, if the script reads further batches ahead of time.

timm's ``PrefetchLoader`` and accelerate's loaders read ahead. They are recognized at the start of an epoch: the script
has read several batches, but computed no gradient, and still has references to the first batch's tensors. From then on,
the script trains on its batches in the order in which it has read them. It still has batches to train on when the
loader is exhausted. So the epoch stays open until the script does something other than training.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

import torch
from torch.multiprocessing.reductions import StorageWeakRef

from paceline.core.data.sample_count import iter_leaves

# If a script reads and frees this many batches without computing a gradient, it is assumed not to be training.
_MAX_BATCHES_WITHOUT_GRAD = 64


class _WeakBatchRef:
    """A batch's number of samples, and weak references to its tensors and arrays."""

    def __init__(self, batch: Any, samples: int) -> None:
        self.num_samples = samples
        self._freed_checks = list(filter(None, map(_make_freed_check, iter_leaves(batch))))

    @property
    def is_freed(self) -> bool:
        return all(is_freed() for is_freed in self._freed_checks)


def _make_freed_check(value: Any) -> Callable[[], bool] | None:
    """Returns a function that tells whether ``value`` was garbage-collected; None if Python cannot track the value."""
    try:
        if isinstance(value, torch.Tensor):
            return StorageWeakRef(value.untyped_storage()).expired  # views of the tensor keep the storage alive, too
        reference = weakref.ref(value)
    except (TypeError, NotImplementedError, RuntimeError):  # numbers, strings and sparse tensors cannot be tracked
        return None
    return lambda: reference() is None


class PrefetchTracker:
    """Tracks which batch a script trains on, even if it prefetches from its loaders.

    ``gradient_version()`` returns a value that changes with each new gradient. ``report_prefetched_batches(loader,
    samples, ahead)`` is called when prefetching is detected: the script trains on ``samples`` samples, and has read
    ``ahead`` more. ``is_nested_loop(loader)``: True if the script reads this loader inside a loop over another one, as
    for an evaluation.
    """

    def __init__(
        self,
        gradient_version: Callable[[], object] = lambda: None,
        on_prefetch: Callable[[int, int, int], None] = lambda *_: None,
        is_nested_loop: Callable[[int], bool] = lambda _: False,
    ) -> None:
        self._get_gradient_version = gradient_version
        self._on_prefetch_detected = on_prefetch
        self._is_nested_loop = is_nested_loop
        self._lock = threading.RLock()  # one thread may read batches while another trains
        # Loader -> batches read before an epoch's first gradient.
        self._pre_gradient_batches_by_loader: dict[int, list[_WeakBatchRef]] = {}
        # ``gradient_version()`` at the epoch's start; its value changes with each new gradient.
        self._grad_version_at_epoch_start: object = None
        self._prefetched_batches_by_loader: dict[
            int, deque[_WeakBatchRef]
        ] = {}  # loader -> batches that the script has read, and will train on later
        # Exhausted loader -> (the batch that the script trains on, a function to call with the next batch's size).
        self._drain_state_by_loader: dict[int, tuple[_WeakBatchRef, Callable[[int], None]]] = {}
        # Loader -> how many of its next batches the script reads ahead.
        self._num_to_queue_by_loader: dict[int, int] = {}
        self._deferred_epoch_end_callbacks: list[Callable[[], None]] = []
        # Source lines from which the script has called ``run.sum`` in this epoch.
        self._sum_call_sites: set[int] = set()

    def start_prefetch_detection(self, loader: int, num_known: int = 0) -> None:
        """Starts to watch whether the script prefetches from a loader. ``num_known``: how many batches a restarted
        script is already known to read ahead."""
        self.end_deferred_epochs()
        self._sum_call_sites.clear()
        with self._lock:
            self._prefetched_batches_by_loader.pop(loader, None)
            self._num_to_queue_by_loader[loader] = num_known
            if torch.is_grad_enabled() and not num_known:
                self._pre_gradient_batches_by_loader[loader] = []
                self._grad_version_at_epoch_start = self._get_gradient_version()

    def record_batch(self, loader: int, batch: Any, samples: int, on_batch: Callable[[int], None]) -> None:
        """Records that the script has read a batch. Calls ``on_batch`` with the size of the batch that it now trains
        on, which is an earlier one if it prefetches.
        """
        with self._lock:  # ``detect_prefetch`` must not discount a batch before ``on_batch`` has counted it
            on_batch(self._enqueue_batch(loader, batch, samples))

    def _enqueue_batch(self, loader: int, batch: Any, samples: int) -> int:
        """Returns the size of the batch that the script now trains on."""
        if self._num_to_queue_by_loader.get(loader):
            self._num_to_queue_by_loader[loader] -= 1
            self._prefetched_batches_by_loader.setdefault(loader, deque()).append(_WeakBatchRef(batch, samples))
            return 0
        if prefetched := self._prefetched_batches_by_loader.get(loader):
            prefetched.append(_WeakBatchRef(batch, samples))
            return prefetched.popleft().num_samples
        early_batches = self._pre_gradient_batches_by_loader.get(loader)
        if early_batches is not None:
            if (len(early_batches) >= _MAX_BATCHES_WITHOUT_GRAD and early_batches[0].is_freed) or (
                early_batches and self._get_gradient_version() != self._grad_version_at_epoch_start
            ):
                del self._pre_gradient_batches_by_loader[loader]  # this script does not read ahead, or does not train
            else:
                early_batches.append(_WeakBatchRef(batch, samples))
        return samples

    def detect_prefetch(self) -> None:
        """Detects whether the script prefetches batches. Called before it zeroes or clips gradients, or steps."""
        with self._lock:
            for loader, early_batches in self._pre_gradient_batches_by_loader.items():
                while len(early_batches) > 1 and early_batches[0].is_freed:
                    del early_batches[0]  # the script has dropped this batch without training
                if len(early_batches) > 1:
                    current, *rest = early_batches
                    self._prefetched_batches_by_loader[loader] = deque(rest)
                    self._on_prefetch_detected(loader, current.num_samples, sum(batch.num_samples for batch in rest))
            self._pre_gradient_batches_by_loader.clear()
            for loader, (current, on_batch) in list(self._drain_state_by_loader.items()):
                if self._prefetched_batches_by_loader[loader] and current.is_freed:
                    self._advance_to_next_batch(loader, on_batch)

    def detect_all_batches_kept(self, loader: int) -> bool:
        """Called at the end of an epoch over the loader. Returns True if the script has kept all batches and has not
        trained on any yet, as after ``batches = list(loader)``: then it trains on them later."""
        with self._lock:
            early_batches = self._pre_gradient_batches_by_loader.pop(loader, [])
            is_untouched = (
                bool(early_batches)
                and self._get_gradient_version() == self._grad_version_at_epoch_start
                and not self._is_nested_loop(loader)
            )
            keeps_all_batches = is_untouched and not any(batch.is_freed for batch in early_batches)
            if keeps_all_batches:
                self._prefetched_batches_by_loader[loader] = deque(early_batches)
                self._on_prefetch_detected(loader, 0, sum(batch.num_samples for batch in early_batches))
            return keeps_all_batches

    def num_prefetched(self, loader: int) -> int:
        """Returns how many batches the script has read ahead, and will train on later."""
        return len(self._prefetched_batches_by_loader.get(loader, ()))

    def defer_epoch_end(self, loader: int, on_batch: Callable[[int], None], on_end: Callable[[], None]) -> None:
        """Postpones the end of an epoch whose loader is exhausted while prefetched batches remain. Calls ``on_batch``
        with the size of each of these batches, and ``on_end`` after the last one.
        """
        with self._lock:
            self._advance_to_next_batch(loader, on_batch)
            self._deferred_epoch_end_callbacks.append(on_end)

    def _advance_to_next_batch(self, loader: int, on_batch: Callable[[int], None]) -> None:
        current = self._prefetched_batches_by_loader[loader].popleft()
        self._drain_state_by_loader[loader] = current, on_batch
        on_batch(current.num_samples)

    def end_deferred_epochs(self) -> None:
        """Ends epochs whose last batch was read. Called when the script does something other than training."""
        self._drain_state_by_loader.clear()
        while self._deferred_epoch_end_callbacks:
            self._deferred_epoch_end_callbacks.pop(0)()

    def end_epochs_at_new_sum_site(self, call_site: int) -> None:
        """Called at each ``run.sum``. The first call from a source line in this epoch is taken to mean that the
        training loop is over, so any epoch that was kept open for prefetched batches ends now.
        """
        if call_site not in self._sum_call_sites:
            self.end_deferred_epochs()
        self._sum_call_sites.add(call_site)
