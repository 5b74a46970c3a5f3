"""Kills a step of a shard between two of its writes."""

from __future__ import annotations

import torch

from paceline.core.params.undo_buffer import HEADER_WORDS, UndoBuffer


class KilledError(Exception):
    pass


class DyingUndo(UndoBuffer):
    """An undo area whose process dies at its n-th word of progress: before it is stored, or right after."""

    def __init__(self, words: memoryview, area: torch.Tensor, left: int) -> None:
        super().__init__(words, area)
        self._remaining = left

    def set_progress(self, progress: int) -> None:
        self._remaining -= 1
        if self._remaining == 0:
            raise KilledError
        super().set_progress(progress)
        self._remaining -= 1
        if self._remaining == 0:
            raise KilledError


def make_undo_area(size: int) -> tuple[memoryview, torch.Tensor]:
    return memoryview(bytearray(8 * HEADER_WORDS)).cast("Q"), torch.zeros(size, dtype=torch.uint8)
