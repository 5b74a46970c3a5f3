"""Counts from how many samples an optimizer's next gradient is computed. The average over workers is weighted by this.

The count has the samples read since the optimizer's last step, without samples whose gradients the script has cleared.
``optimizer.zero_grad()`` clears the gradients of all batches before the current batch. Whether the current batch's
gradient was cleared, too, or is still to be computed, is known when the next batch is read.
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
        self._in_hand: dict[int, tuple[int, int]] = {}  # loader -> (samples before its current batch, batch size)
        self._since: list[int] = []  # optimizer -> number of samples read before those of its next gradient

    def add_exchange(self) -> None:
        """Registers an optimizer. The current batch counts for its first gradient, which may still be computed."""
        self._since.append(min((before for before, _ in self._in_hand.values()), default=self.samples))

    def begin_batch(self, loader: int, samples: int) -> None:
        self._in_hand[loader] = (self.samples, samples)
        self.samples += samples

    def read_ahead(self, loader: int, samples: int, ahead: int) -> None:
        """Called when the script computes on a batch of ``samples`` samples, and has read ``ahead`` more samples for
        later, which do not count yet."""
        start, last = self._in_hand.get(loader, (self.samples, 0))
        begun = start + last - ahead - samples
        if begun < 0:
            raise ConfigError(f"loader {loader} has not given {samples} and {ahead} samples")
        self._in_hand = {
            other: (before - ahead if before > begun else before, size)
            for other, (before, size) in self._in_hand.items()
        }
        self._in_hand[loader] = (begun, samples)
        self.samples -= ahead
        self._since = [min(since, self.samples) for since in self._since]

    def end_pass(self, loader: int) -> None:
        self._in_hand.pop(loader, None)

    def unread(self, samples: int) -> None:
        """Sets the count of samples back to ``samples``, since those read later belong to an evaluation."""
        self.samples = samples
        self._since = [min(since, samples) for since in self._since]

    def samples_of(self, exchange: int) -> int:
        """Returns from how many samples an optimizer's gradient was computed. If no samples were read since its last
        step, the script steps again on the current batches, so these count."""
        return self.samples - self._since[exchange] or sum(samples for _, samples in self._in_hand.values())

    def restart_count(self, exchange: int) -> None:
        self._since[exchange] = self.samples

    def dropped(self, exchange: int, *, in_hand: bool) -> None:
        """Called when the script has cleared gradients. ``in_hand``: True if the current batches' were cleared, too."""
        since, kept = self._since[exchange], 0
        if not in_hand:
            kept = sum(samples for before, samples in self._in_hand.values() if before >= since)
        self._since[exchange] = max(since, self.samples - kept)


class Zeroing:
    """Notices when the script clears gradients. Calls ``before()`` first, and then ``tell`` (``Weights.dropped``)."""

    def __init__(self, exchanges: Sequence[Any], tell: Callable[[int, bool], None], before: Callable[[], None]) -> None:
        self._exchanges, self._tell, self._before = exchanges, tell, before
        self._marks: dict[int, object] = {}  # optimizer -> ``gradient_marks`` after its gradients were cleared

    def zeroed(self, exchange: int) -> None:
        self._before()
        self._tell(exchange, False)
        self._marks[exchange] = gradient_marks(self._exchanges[exchange].with_windows)

    def zeroed_in(self, model: nn.Module) -> None:
        """Called when a model's gradients were cleared. Ignores optimizers that have other parameters, too."""
        given = {id(parameter) for parameter in model.parameters()}
        for index, exchange in enumerate(self._exchanges):
            if all(id(parameter) in given for parameter in exchange.with_windows):
                self.zeroed(index)

    def forget_zeroing(self, exchange: int) -> None:
        self._marks.pop(exchange, None)

    def drawing(self) -> None:
        """Called before the script gets its next batch. If no gradient was computed since the script cleared the
        gradients, the last batch's gradient was cleared, too."""
        while self._marks:
            exchange, marks = self._marks.popitem()
            if gradient_marks(self._exchanges[exchange].with_windows) == marks:
                self._tell(exchange, True)
