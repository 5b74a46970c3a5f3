"""Finds a learning-rate schedule whose length was counted from the undivided data, so that it cannot reach its end.

Looks only at the rates, so it also finds schedules that the script computes by hand. A script that has read ``len()``
of a wrapped loader before its rate began to fall is taken to have counted with it.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from itertools import pairwise
from typing import Any
from weakref import WeakSet

from paceline.core.data.batch_sharder import BatchSharder, batch_size_of

_EXACT_STEPS = 0.3  # tolerance of an estimated length that counts as exact
_LEAST_LEFT = 0.5  # steps left, as a part of those taken. At the end with 2 workers: 1 if linear, 0.64 for a cosine


class LongSchedules:
    """Watches the learning rate of one optimizer."""

    def __init__(self) -> None:
        self._dealings = WeakSet[BatchSharder]()
        self._epoch_lengths = set[float]()  # the ways to count the batches of each loader's undivided epoch
        self._rates = deque[float](maxlen=4)  # of the last steps
        self._batch = self._step = 0
        self._falls = 0  # number of steps in a row whose rate was below the one before
        self._is_counted = False  # True if the script may have counted steps by the length of a wrapped loader

    def add_loader(self, loader: Any, sharder: BatchSharder) -> None:
        """``loader``: the script's own. ``sharder``: the object that divides its batches."""
        self._dealings.add(sharder)
        with suppress(TypeError, NotImplementedError, AttributeError):  # it has no length
            self._epoch_lengths.add(len(loader))
            if size := batch_size_of(loader):
                self._epoch_lengths |= {len(loader.dataset) / size, len(loader.dataset) // size}

    def note_step(self, rate: Any, *, batch: int, step: int) -> None:
        """Records the rate of the run's step ``step``. Ignores further calls for the same ``batch``."""
        if batch == self._batch or not isinstance(rate, int | float):
            return
        self._batch, self._step = batch, step
        self._falls = self._falls + 1 if self._rates and rate < self._rates[-1] else 0
        self._rates.append(rate)
        if self._falls <= 1:
            self._is_counted |= any(sharder.was_measured for sharder in self._dealings)

    def find(self, *, epochs: int, has_ended: bool) -> str:
        """Describes a schedule that is too long; returns "" if there is none. ``epochs``: how many are finished.

        During training, only a linear or polynomial decay shows its length. Others are found once the script
        ``has_ended``.
        """
        if self._is_counted or self._falls < 3 or self._step <= epochs + 1 or not self._epoch_lengths:
            return ""
        *earlier, last = self._rates
        before, left = _steps_left(*earlier), _steps_left(*earlier[1:], last)
        length = self._step - 1 + left
        if left <= _LEAST_LEFT * self._step:
            return ""
        if abs(before - 1 - left) < _EXACT_STEPS and self._is_whole_epochs(length):
            return f"the learning rate falls over {length:.0f} steps, a length that fits the undivided data"
        if has_ended:
            return f"the learning rate falls with every step, and was still at {last:.3g} when training ended"
        return ""

    def _is_whole_epochs(self, steps: float) -> bool:
        lengths = self._epoch_lengths - {0}
        return any(abs(steps - max(round(steps / length), 1) * length) < _EXACT_STEPS for length in lengths)


def _steps_left(*rates: float) -> float:
    """Returns after how many more steps a polynomial decay through three successive rates reaches 0. Returns 0 for a
    decay without an end, such as an exponential or an inverse square root."""
    first, second = (earlier - later for earlier, later in pairwise(rates))
    rate, slope = rates[1], (first + second) / 2
    inverse_power = 1 - rate * (first - second) / slope / slope  # 1 / p for the rate (1 - step / length) ** p
    return max(rate / slope / inverse_power - 1, 0) if inverse_power > 0.2 else 0
