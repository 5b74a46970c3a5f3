"""Stores the loss sums and step counts that decide when training stops, in the shared run state."""

from __future__ import annotations

import math
import struct

from paceline.core.memory.journal import JournaledArray

STOP_STATS_WORDS = 8
_TOTAL_STEPS_INDEX = 2


def decode_total_steps(words: list[int]) -> int:
    return int(struct.unpack("d", struct.pack("Q", words[_TOTAL_STEPS_INDEX]))[0])


def _shared_float_property(index: int) -> property:
    def read(self: EarlyStoppingStats) -> float:
        return self._words.get_float(index)

    def write(self: EarlyStoppingStats, value: float) -> None:
        self._words.set_float(index, value)

    return property(read, write)


class EarlyStoppingStats:
    """Sums over all workers for early stopping. Write under the run's lock."""

    def __init__(self, words: JournaledArray) -> None:
        self._words = words

    loss_sum = _shared_float_property(0)  # sum of loss x samples since the last check of the loss
    num_samples = _shared_float_property(1)
    total_steps = _shared_float_property(_TOTAL_STEPS_INDEX)  # sum of all workers' steps since the start of training
    num_checks_without_improvement = _shared_float_property(3)
    # When the loss was last checked, encoded as epoch << 32 | step.
    last_check_epoch_and_step = _shared_float_property(6)
    should_stop = _shared_float_property(7)  # 1 if the last check of the loss ends training

    def to_words(self) -> list[int]:
        return list(self._words)

    def restore(self, words: list[int]) -> None:
        for index, word in enumerate(words):
            self._words[index] = word

    @property
    def best_loss(self) -> float:
        return self._words.get_float(4) if self._words[5] else math.inf

    @best_loss.setter
    def best_loss(self, value: float) -> None:
        if value < math.inf:
            self._words.set_float(4, value)
            self._words[5] = 1
