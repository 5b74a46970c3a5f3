"""Kills a step of a shard between two of its writes."""

from __future__ import annotations

import torch

from paceline.core.params.undo import HEADER_WORDS, Undo


class Killed(Exception):
    pass


class Dying(Undo):
    """An undo area whose process dies at its n-th word of progress: before it is stored, or right after."""

    def __init__(self, words: memoryview, area: torch.Tensor, left: int) -> None:
        super().__init__(words, area)
        self._left = left

    def advance(self, progress: int) -> None:
        self._left -= 1
        if self._left == 0:
            raise Killed
        super().advance(progress)
        self._left -= 1
        if self._left == 0:
            raise Killed


def area_of(size: int) -> tuple[memoryview, torch.Tensor]:
    return memoryview(bytearray(8 * HEADER_WORDS)).cast("Q"), torch.zeros(size, dtype=torch.uint8)
