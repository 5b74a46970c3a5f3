"""Makes changes under the run's lock atomic, even if the process that makes them is killed.

The process that holds the lock writes the old value of each word to the journal before it changes the word, and empties
the journal before it releases the lock. If the process dies, the next holder of the lock restores the old values, last
first. Words with one writer, and words that only rise, need no journal.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

from paceline.core.memory.atomics import FixedWords

ENTRIES = 1 << 14
# size of the journal in 64-bit words: the number of changes, then (position, old value) for each
WORDS = 1 + 2 * ENTRIES
_PLACE_BITS = 40
_DOUBLE, _WORD = struct.Struct("d"), struct.Struct("Q")


class Journal:
    """An undo log for shared memory: stores the old values of integers that are being changed. ``words``: shared memory
    for the log, zeros at first."""

    def __init__(self, words: memoryview[int]) -> None:
        self._words = words
        self._segments: dict[int, memoryview[int]] = {}
        self.publish: list[Callable[[], None]] = []  # functions to call before the lock is released

    def map(self, segment: int, words: memoryview[int]) -> None:
        """Registers shared memory whose changes can be undone. ``segment``: its ID, the same in every process."""
        self._segments[segment] = words

    def watch(self, segment: int, start: int, stop: int) -> JournaledArray:
        """Returns a view of the 64-bit words ``[start, stop)`` of a segment. Writes through the view can be undone."""
        return JournaledArray(self, segment << _PLACE_BITS | start, self._segments[segment][start:stop])

    def save(self, place: int, old: int) -> None:
        words = self._words
        count = words[0]
        assert count < ENTRIES, "too many changes under the lock for the journal"
        words[1 + 2 * count], words[2 + 2 * count] = place, old
        words[0] = count + 1  # written last, so that a half-written entry is ignored

    @property
    def is_clean(self) -> bool:
        return not self._words[0]

    @property
    def is_known(self) -> bool:
        """True if this process has mapped all memory that ``roll_back`` would restore."""
        words = self._words
        return all(words[1 + 2 * place] >> _PLACE_BITS in self._segments for place in range(words[0]))

    def roll_back(self) -> None:
        """Undoes unfinished changes, made by this process or by a dead holder of the lock."""
        words = self._words
        while words[0]:
            last = words[0] - 1
            place = words[1 + 2 * last]
            memory = self._segments.get(place >> _PLACE_BITS)
            assert memory is not None, "the journal names memory that this process does not map"
            memory[place & (1 << _PLACE_BITS) - 1] = words[2 + 2 * last]
            words[0] = last
        for publish in self.publish:
            publish()

    def commit(self) -> None:
        self._words[0] = 0
        for publish in self.publish:
            publish()


class JournaledArray(FixedWords):
    """A view of 64-bit integers in shared memory. Each write first saves the old value in the undo journal."""

    def __init__(self, journal: Journal, first: int, memory: memoryview[int]) -> None:
        self._journal, self._first, self._memory = journal, first, memory

    def __len__(self) -> int:
        return len(self._memory)

    def __getitem__(self, place: int) -> int:  # type: ignore[override]  # slices are not needed
        return self._memory[place]

    def __setitem__(self, place: int, value: int) -> None:  # type: ignore[override]
        old = self._memory[place]
        if old != value:
            self._journal.save(self._first + place, old)
            self._memory[place] = value

    def float_at(self, place: int) -> float:
        value: float = _DOUBLE.unpack(_WORD.pack(self._memory[place]))[0]
        return value

    def put_float(self, place: int, value: float) -> None:
        self[place] = _WORD.unpack(_DOUBLE.pack(value))[0]
