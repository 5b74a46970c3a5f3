"""Makes changes under the run's lock atomic, even if the process that makes them is killed.

The process that holds the lock writes the old value of each word to the journal before it changes the word, and empties
the journal before it releases the lock. If the process dies, the next holder of the lock restores the old values in
reverse order. A word needs no journal if it has one writer or only increases.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

from paceline.core.memory.atomics import FixedLengthWords

MAX_ENTRIES = 1 << 14
# size of the journal in 64-bit words: the number of changes, then (position, old value) for each
JOURNAL_WORDS = 1 + 2 * MAX_ENTRIES
_OFFSET_BITS = 40
_DOUBLE = struct.Struct("d")
_WORD = struct.Struct("Q")


class UndoJournal:
    """An undo log for shared memory: stores the old values of integers that are being changed. ``words``: shared memory
    for the log, zeros at first."""

    def __init__(self, words: memoryview[int]) -> None:
        self._words = words
        self._segments_by_id: dict[int, memoryview[int]] = {}
        self.lock_release_callbacks: list[Callable[[], None]] = []  # functions to call before the lock is released

    def register_segment(self, segment: int, words: memoryview[int]) -> None:
        """Registers shared memory whose changes can be undone. ``segment``: its ID, the same in every process."""
        self._segments_by_id[segment] = words

    def journaled_view(self, segment: int, start: int, stop: int) -> JournaledArray:
        """Returns a view of the 64-bit words ``[start, stop)`` of a segment. Writes through the view can be undone."""
        return JournaledArray(self, segment << _OFFSET_BITS | start, self._segments_by_id[segment][start:stop])

    def record_old_value(self, position: int, old: int) -> None:
        words = self._words
        count = words[0]
        assert count < MAX_ENTRIES, "too many changes under the lock for the journal"
        words[1 + 2 * count] = position
        words[2 + 2 * count] = old
        words[0] = count + 1  # written last, so that a half-written entry is ignored

    @property
    def is_empty(self) -> bool:
        return not self._words[0]

    @property
    def can_roll_back(self) -> bool:
        """True if this process has mapped all memory that ``roll_back`` would restore."""
        words = self._words
        return all(words[1 + 2 * index] >> _OFFSET_BITS in self._segments_by_id for index in range(words[0]))

    def roll_back(self) -> None:
        """Undoes unfinished changes, made by this process or by a dead holder of the lock."""
        words = self._words
        while words[0]:
            last = words[0] - 1
            position = words[1 + 2 * last]
            memory = self._segments_by_id.get(position >> _OFFSET_BITS)
            assert memory is not None, "the journal names memory that this process does not map"
            memory[position & (1 << _OFFSET_BITS) - 1] = words[2 + 2 * last]
            words[0] = last
        for callback in self.lock_release_callbacks:
            callback()

    def commit(self) -> None:
        self._words[0] = 0
        for callback in self.lock_release_callbacks:
            callback()


class JournaledArray(FixedLengthWords):
    """A view of 64-bit integers in shared memory. Each write first saves the old value in the undo journal."""

    def __init__(self, journal: UndoJournal, base_position: int, memory: memoryview[int]) -> None:
        self._journal = journal
        self._base_position = base_position
        self._memory = memory

    def __len__(self) -> int:
        return len(self._memory)

    def __getitem__(self, index: int) -> int:  # type: ignore[override]  # slices are not needed
        return self._memory[index]

    def __setitem__(self, index: int, value: int) -> None:  # type: ignore[override]
        old = self._memory[index]
        if old != value:
            self._journal.record_old_value(self._base_position + index, old)
            self._memory[index] = value

    def read_range(self, start: int, count: int) -> list[int]:
        return list(self._memory[start : start + count])

    def write_range(self, start: int, values: list[int]) -> None:
        for index, value in enumerate(values, start):
            if self._memory[index] != value:
                self[index] = value

    def get_float(self, index: int) -> float:
        value: float = _DOUBLE.unpack(_WORD.pack(self._memory[index]))[0]
        return value

    def set_float(self, index: int, value: float) -> None:
        self[index] = _WORD.unpack(_DOUBLE.pack(value))[0]
