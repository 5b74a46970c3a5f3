"""Finds out which batch a script trains on, if the script reads further batches ahead of time.

timm's ``PrefetchLoader`` and accelerate's loaders read ahead. They are recognized at the start of an epoch: the script
has read several batches, but computed no gradient, and still has references to the first batch's tensors. From then on,
the script trains on its batches in the order in which it has read them. It trains on the last batches after it has read
to the loader's end. So the epoch ends only when the script does something other than training.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

import torch
from torch.multiprocessing.reductions import StorageWeakRef

from paceline.core.data.sample_count import values_in

_MOST = 64  # a script that reads this many batches without a gradient, and frees them, is not training


class _ReadBatch:
    """A batch's number of samples, and weak references to its tensors and arrays."""

    def __init__(self, batch: Any, samples: int) -> None:
        self.samples = samples
        self._values = list(filter(None, map(_weakly, values_in(batch))))

    @property
    def is_gone(self) -> bool:
        return all(is_gone() for is_gone in self._values)


def _weakly(value: Any) -> Callable[[], bool] | None:
    """Returns a function that tells whether ``value`` was garbage-collected; None if Python cannot track the value."""
    try:
        if isinstance(value, torch.Tensor):
            return StorageWeakRef(value.untyped_storage()).expired  # views of the tensor keep the storage alive, too
        held = weakref.ref(value)
    except (TypeError, NotImplementedError, RuntimeError):  # numbers, strings and sparse tensors cannot be tracked
        return None
    return lambda: held() is None


class ReadAhead:
    """Tracks which batch a script trains on, even if it prefetches from its loaders.

    ``marks()`` returns a value that changes with each new gradient. ``tell(loader, samples, ahead)`` is called when
    prefetching is detected: the script trains on ``samples`` samples, and has read ``ahead`` more.
    ``is_within(loader)``: True if the script reads this loader inside a loop over another one, as for an evaluation.
    """

    def __init__(
        self,
        marks: Callable[[], object] = lambda: None,
        tell: Callable[[int, int, int], None] = lambda *_: None,
        is_within: Callable[[int], bool] = lambda _: False,
    ) -> None:
        self._marks, self._tell, self._is_within = marks, tell, is_within
        self._first: dict[int, list[_ReadBatch]] = {}  # loader -> batches read before an epoch's first gradient
        self._before: object = None  # ``marks()`` at the epoch's start; its value changes with each new gradient
        self._held: dict[
            int, deque[_ReadBatch]
        ] = {}  # loader -> batches that the script has read, and will train on later
        # Exhausted loader -> (the batch that the script trains on, a function to call with the next batch's size).
        self._last: dict[int, tuple[_ReadBatch, Callable[[int], None]]] = {}
        self._ends: list[Callable[[], None]] = []
        self._sums: set[int] = set()  # source lines from which the script has called ``run.sum`` in this epoch

    def begin_reading(self, loader: int) -> None:
        self.end_deferred()
        self._sums.clear()
        self._held.pop(loader, None)
        if torch.is_grad_enabled():
            self._first[loader] = []
            self._before = self._marks()

    def note_batch(self, loader: int, batch: Any, samples: int) -> int:
        """Records that the script has read a batch. Returns the size of the batch that it now trains on, which is an
        earlier one if it prefetches.
        """
        if held := self._held.get(loader):
            held.append(_ReadBatch(batch, samples))
            return held.popleft().samples
        first = self._first.get(loader)
        if first is not None:
            if (len(first) >= _MOST and first[0].is_gone) or (first and self._marks() != self._before):
                del self._first[loader]  # this script does not read ahead, or does not train
            else:
                first.append(_ReadBatch(batch, samples))
        return samples

    def use(self) -> None:
        """Detects whether the script prefetches batches. Called before it zeroes or clips gradients, or steps."""
        for loader, first in self._first.items():
            while len(first) > 1 and first[0].is_gone:
                del first[0]  # the script has dropped this batch without training
            if len(first) > 1:
                current, *rest = first
                self._held[loader] = deque(rest)
                self._tell(loader, current.samples, sum(one.samples for one in rest))
        self._first.clear()
        for loader, (current, come) in list(self._last.items()):
            if self._held[loader] and current.is_gone:
                self._compute_on_next(loader, come)

    def end_reading(self, loader: int) -> bool:
        """Called at the end of an epoch over the loader. Returns True if the script has kept all batches and has not
        trained on any yet, as after ``batches = list(loader)``: then it trains on them later."""
        first = self._first.pop(loader, [])
        is_untouched = bool(first) and self._marks() == self._before and not self._is_within(loader)
        is_kept = is_untouched and not any(one.is_gone for one in first)
        if is_kept:
            self._held[loader] = deque(first)
            self._tell(loader, 0, sum(one.samples for one in first))
        return is_kept

    def held(self, loader: int) -> int:
        """Returns how many batches the script has read ahead, and will train on later."""
        return len(self._held.get(loader, ()))

    def defer_end(self, loader: int, come: Callable[[int], None], end: Callable[[], None]) -> None:
        """Postpones the end of an epoch whose loader is exhausted while prefetched batches remain. Calls ``come`` with
        the size of each of these batches, and ``end`` after the last one.
        """
        self._compute_on_next(loader, come)
        self._ends.append(end)

    def _compute_on_next(self, loader: int, come: Callable[[int], None]) -> None:
        current = self._held[loader].popleft()
        self._last[loader] = current, come
        come(current.samples)

    def end_deferred(self) -> None:
        """Ends epochs whose last batch was read. Called when the script does something other than training."""
        self._last.clear()
        while self._ends:
            self._ends.pop(0)()

    def reach(self, line: int) -> None:
        """Called at each ``run.sum``. The first call from a source line in this epoch is taken to mean that the
        training loop is over, so any epoch that was kept open for prefetched batches ends now.
        """
        if line not in self._sums:
            self.end_deferred()
        self._sums.add(line)
