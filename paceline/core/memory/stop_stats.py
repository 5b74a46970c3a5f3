"""Stores on the shared status board the sums of losses and steps that decide when training stops."""

from __future__ import annotations

import math

from paceline.core.memory.journal import JournaledArray

WORDS = 8


def _cell(place: int) -> property:
    def read(self: StopStats) -> float:
        return self._cells.float_at(place)

    def write(self: StopStats, value: float) -> None:
        self._cells.put_float(place, value)

    return property(read, write)


class StopStats:
    """Sums over all workers for early stopping. Write under the run's lock."""

    def __init__(self, cells: JournaledArray) -> None:
        self._cells = cells

    loss_sum = _cell(0)  # sum of loss x samples since the last check of the loss
    samples = _cell(1)
    steps = _cell(2)  # sum of all workers' steps since the start of training
    looks_without_gain = _cell(3)
    looked = _cell(6)  # when the loss was last checked, encoded as epoch << 32 | step
    found = _cell(7)  # 1 if the last check of the loss ends training

    def words(self) -> list[int]:
        return list(self._cells)

    def restore(self, words: list[int]) -> None:
        for place, word in enumerate(words):
            self._cells[place] = word

    @property
    def best(self) -> float:
        return self._cells.float_at(4) if self._cells[5] else math.inf

    @best.setter
    def best(self, value: float) -> None:
        if value < math.inf:
            self._cells.put_float(4, value)
            self._cells[5] = 1
