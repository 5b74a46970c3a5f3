"""Saves the values that a step is about to change, so that another process can finish the step if this one is killed.

Parameters are updated in chunks. Each chunk is first copied to the process's undo buffer, and a counter records the
progress. If the process dies, another process restores the unfinished chunk and continues, with a bitwise equal result.
The C step (steps.c) makes its own backups, a few values at a time.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property

import torch

from paceline.core.params.flat_layout import FlatLayout
from paceline.core.params.state import StatePlan
from paceline.protocol.partition import Piece

# Size of a chunk's parameters and state. Smaller chunks use the cache better, but each costs 20 microseconds.
CHUNK_BYTES = 1 << 21
BLOCK_VALUES = 1 << 17
HEADER_WORDS = 8
_NUMBER, _PROGRESS, _ROWS, _BEGUN = 0, 1, 2, 3
_SLACK_BYTES = 4096  # extra room for aligning saved tensors to 64 bytes, and for the C step's backup


class Undo:
    """One process's undo buffer: backups of old values (``area``, uint8[n]) and progress counters (``words``, initially
    zero), with which another process can finish its step.
    """

    def __init__(self, words: memoryview[int], area: torch.Tensor) -> None:
        self._words, self.area = words, area

    def begin_update(self, number: int) -> int:
        """Begins or resumes update ``number``, and returns its progress: 2n if n chunks of parameters are done, 2n + 1
        if the next chunk has been backed up and may be partly updated.
        """
        words = self._words
        if words[_NUMBER] != number:
            words[_PROGRESS] = 0
            words[_NUMBER] = number
        return words[_PROGRESS]

    def advance(self, progress: int) -> None:
        self._words[_PROGRESS] = progress

    @property
    def saves_itself(self) -> bool:
        """True if the unfinished update is done by the C optimizer step (steps.c), which makes its own backups."""
        return self._words[_BEGUN] > 0

    @saves_itself.setter
    def saves_itself(self, does: bool) -> None:
        self._words[_BEGUN] = int(does)

    @cached_property
    def begun(self) -> int:
        """The address of the counter in which steps.c records its progress."""
        return torch.frombuffer(self._words, dtype=torch.int64)[_BEGUN].data_ptr()

    @property
    def rows(self) -> int:
        return self._words[_ROWS]

    @rows.setter
    def rows(self, count: int) -> None:
        self._words[_ROWS] = count


def lay_over(area: torch.Tensor, sizes: Iterable[tuple[torch.dtype, int]], offset: int = 0) -> list[torch.Tensor]:
    """Returns a flat tensor in ``area`` for each (dtype, length), one after the other from byte ``offset``."""
    places = []
    for dtype, count in sizes:
        size = count * dtype.itemsize
        places.append(area[offset : offset + size].view(dtype))
        offset += size + -size % 64
    return places


def chunks(pieces: Sequence[Piece], table: FlatLayout, plan: StatePlan, max_bytes: int) -> list[list[Piece]]:
    """Divides a shard into chunks of at most ``max_bytes``. A table with sparse gradients is always one chunk."""
    cut: list[list[Piece]] = []
    room = 0
    for piece in pieces:
        size, by_rows = plan.block_bytes(piece), table.entries[piece.param].row > 0
        fits = bool(cut) and (cut[-1][-1].param == piece.param if by_rows else size <= room)
        if not fits:
            cut.append([])
            room = max_bytes
        cut[-1].append(piece)
        room = 0 if by_rows else room - size
    return cut


def area_bytes(table: FlatLayout, plan: StatePlan, max_bytes: int = CHUNK_BYTES) -> int:
    """Returns the size of an undo area that fits any chunk."""
    sizes = [plan.block_bytes(block) for block in plan.blocks]
    for entry in table.entries:
        if entry.row:
            sizes.append(min(max_bytes, entry.rows * (entry.row * plan.value_bytes(entry.vector) + 8)))
    return max(min(sum(sizes), max_bytes), *sizes, 0, 0) + _SLACK_BYTES
