"""Counts the samples from which an optimizer's next gradient is computed, to weight it in the average over workers.

The count covers the samples read since the optimizer's last step, except those whose gradients the script has cleared.
``optimizer.zero_grad()`` clears the gradients of all batches before the current one. It may come before or after the
current batch's backward pass; this is known only when the next batch is read.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import nn

from paceline.errors import ConfigError


def gradient_marks(parameters: Sequence[nn.Parameter]) -> list[tuple[int, int]]:
    """Returns a value that changes whenever a backward pass has added to a gradient of these parameters."""
    return [(id(gradient), gradient._version) for p in parameters if (gradient := p.grad) is not None]


class Weights:
    def __init__(self) -> None:
        self.samples = 0  # number of samples read for training so far
        # Loader index -> (total samples read before its current batch, size of that batch).
        self._current_batch: dict[int, tuple[int, int]] = {}
        # For each optimizer: the value of ``samples`` at which the count for its next gradient begins.
        self._since: list[int] = []

    def register_optimizer(self) -> None:
        """Registers an optimizer. The batch that the script has already read counts towards its first gradient."""
        self._since.append(min((before for before, _ in self._current_batch.values()), default=self.samples))

    def begin_batch(self, loader: int, samples: int) -> None:
        self._current_batch[loader] = (self.samples, samples)
        self.samples += samples

    def read_ahead(self, loader: int, samples: int, ahead: int) -> None:
        """Corrects the sample count for a script that prefetches batches.

        The script now computes on a batch of ``samples`` samples. The ``ahead`` samples that it has read beyond that
        batch do not count yet.
        """
        start, last = self._current_batch.get(loader, (self.samples, 0))
        begun = start + last - ahead - samples
        if begun < 0:
            raise ConfigError(f"loader {loader} has not given {samples} and {ahead} samples")
        self._current_batch = {
            other: (before - ahead if before > begun else before, size)
            for other, (before, size) in self._current_batch.items()
        }
        self._current_batch[loader] = (begun, samples)
        self.samples -= ahead
        self._since = [min(since, self.samples) for since in self._since]

    def end_pass(self, loader: int) -> None:
        self._current_batch.pop(loader, None)

    def unread(self, samples: int) -> None:
        """Sets the count of samples back to ``samples``, since those read later belong to an evaluation."""
        self.samples = samples
        self._since = [min(since, samples) for since in self._since]

    def samples_of(self, dist_optimizer: int) -> int:
        """Returns from how many samples the gradient of optimizer number ``dist_optimizer`` was computed.

        If the script steps again without reading a new batch, returns the size of the current batches.
        """
        return self.samples - self._since[dist_optimizer] or sum(samples for _, samples in self._current_batch.values())

    def restart_count(self, dist_optimizer: int) -> None:
        self._since[dist_optimizer] = self.samples

    def dropped(self, dist_optimizer: int, *, current_batch: bool) -> None:
        """Stops counting samples whose gradients the script has cleared; with ``current_batch``, also the current
        batch."""
        since, kept = self._since[dist_optimizer], 0
        if not current_batch:
            kept = sum(samples for before, samples in self._current_batch.values() if before >= since)
        self._since[dist_optimizer] = max(since, self.samples - kept)


class ZeroGradTracker:
    """Tracks the script's ``zero_grad`` calls, so that samples with cleared gradients are not counted.

    Calls ``before()`` on each call, then ``tell(optimizer index, whether the current batch's gradient was cleared)``.
    """

    def __init__(
        self, dist_optimizers: Sequence[Any], tell: Callable[[int, bool], None], before: Callable[[], None]
    ) -> None:
        self._dist_optimizers, self._tell, self._before = dist_optimizers, tell, before
        # Optimizer index -> ids and versions of its gradients right after zero_grad.
        self._marks: dict[int, object] = {}

    def zeroed(self, dist_optimizer: int) -> None:
        self._before()
        self._tell(dist_optimizer, False)
        self._marks[dist_optimizer] = gradient_marks(self._dist_optimizers[dist_optimizer].with_windows)

    def zeroed_in(self, model: nn.Module) -> None:
        """Handles ``model.zero_grad()`` for each optimizer whose parameters all belong to this model."""
        given = {id(parameter) for parameter in model.parameters()}
        for index, dist_optimizer in enumerate(self._dist_optimizers):
            if all(id(parameter) in given for parameter in dist_optimizer.with_windows):
                self.zeroed(index)

    def forget_zeroing(self, dist_optimizer: int) -> None:
        self._marks.pop(dist_optimizer, None)

    def drawing(self) -> None:
        """Before each new batch: discounts the previous batch if no backward pass has followed ``zero_grad``."""
        while self._marks:
            dist_optimizer, marks = self._marks.popitem()
            if gradient_marks(self._dist_optimizers[dist_optimizer].with_windows) == marks:
                self._tell(dist_optimizer, True)
