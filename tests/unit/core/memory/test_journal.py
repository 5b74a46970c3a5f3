"""The journal: an interrupted sequence of changes leaves nothing behind, wherever it was interrupted."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.core.memory.journal import JOURNAL_WORDS, UndoJournal

SIZE = 8
Change = tuple[int, int, int]  # segment, place, value

changes = st.lists(st.tuples(st.integers(0, 1), st.integers(0, SIZE - 1), st.integers(0, 2**64 - 1)), max_size=12)


class SimulatedKill(BaseException):
    pass


class KillableMemory:
    """Two segments and the journal's own words; a process is killed at its ``left``-th store."""

    def __init__(self) -> None:
        self.left = -1
        self.journal_words = self._words(JOURNAL_WORDS)
        self.segments = [self._words(SIZE), self._words(SIZE)]

    def _words(self, count: int) -> memoryview[int]:
        return memoryview(bytearray(8 * count)).cast("Q")

    def process(self) -> UndoJournal:
        journal = UndoJournal(CountingWords(self.journal_words, self.tick))  # type: ignore[arg-type]
        for number, words in enumerate(self.segments):
            journal.register_segment(number, CountingWords(words, self.tick))  # type: ignore[arg-type]
        return journal

    def tick(self) -> None:
        self.left -= 1
        if self.left == -1:
            raise SimulatedKill

    def contents(self) -> list[list[int]]:
        return [list(words) for words in self.segments]


class CountingWords:
    """Words of which each store is counted, before it is made."""

    def __init__(self, words: memoryview[int], tick: Callable[[], None]) -> None:
        self._words, self._tick = words, tick

    def __len__(self) -> int:
        return len(self._words)

    def __getitem__(self, place):  # type: ignore[no-untyped-def]
        return CountingWords(self._words[place], self._tick) if isinstance(place, slice) else self._words[place]

    def __setitem__(self, place: int, value: int) -> None:
        self._tick()
        self._words[place] = value


def apply(journal: UndoJournal, wanted: list[Change]) -> None:
    watched = [journal.journaled_view(segment, 0, SIZE) for segment in range(2)]
    for segment, place, value in wanted:
        watched[segment][place] = value


@given(changes, changes)
def test_transaction_is_atomic_if_killed_at_any_store(first: list[Change], second: list[Change]) -> None:
    whole = KillableMemory()
    journal = whole.process()
    apply(journal, first)
    journal.commit()
    before = whole.contents()
    apply(journal, second)
    after = whole.contents()
    moment, died = 0, True
    while died:
        memory = KillableMemory()
        journal = memory.process()
        apply(journal, first)
        journal.commit()
        memory.left = moment
        try:
            apply(journal, second)
            journal.commit()
            died = False
        except SimulatedKill:
            pass
        memory.left = -1
        memory.process().roll_back()
        assert memory.contents() == (before if died else after)
        moment += 1


@given(changes, st.integers(0, 30))
def test_rollback_survives_kill(wanted: list[Change], moment: int) -> None:
    memory = KillableMemory()
    apply(memory.process(), wanted)
    memory.left = moment
    try:
        memory.process().roll_back()
    except SimulatedKill:
        memory.left = -1
        memory.process().roll_back()
    assert memory.contents() == [[0] * SIZE] * 2


def test_changes_are_published_after_commit_or_rollback() -> None:
    journal = KillableMemory().process()
    shown: list[int] = []
    cells = journal.journaled_view(0, 0, SIZE)
    journal.lock_release_callbacks.append(lambda: shown.append(cells[3]))
    cells[3] = 7
    assert shown == []
    journal.commit()
    cells[3] = 8
    journal.roll_back()
    assert shown == [7, 7]


def test_floats_are_stored_exactly() -> None:
    journal = KillableMemory().process()
    cells = journal.journaled_view(1, 2, 4)
    for value in (0.1, -0.0, float("inf"), 5e-324):
        cells.set_float(1, value)
        assert str(cells.get_float(1)) == str(value)


def test_unmapped_segment_asserts() -> None:
    memory = KillableMemory()
    apply(memory.process(), [(1, 0, 5)])
    with pytest.raises(AssertionError, match="does not map"):
        UndoJournal(memory.journal_words).roll_back()
