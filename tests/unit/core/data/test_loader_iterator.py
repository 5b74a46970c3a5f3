"""Batches of a push that did not count come again, and nothing else does."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from paceline.core.data import loader_iterator
from paceline.core.data.loader_iterator import LeaseCalls, Pending, WorkerLoader
from paceline.core.data.prefetch_tracker import ReadAhead


class Passes(loader_iterator.LoaderCalls):
    """Of a worker whose pushes may be dropped; ``told`` by the script below, as an exchange would."""

    over = False

    def __init__(self) -> None:
        self.batches_pending = Pending()
        self.told: bool | None = None
        self.ahead = ReadAhead()

    def begin_loop(self, loader: int, length: int | None) -> bool:
        return True

    def skip(self, loader: int) -> int:
        return 0

    def verdict(self, loader: int) -> bool | None:
        told, self.told = self.told, None
        return told

    def pending(self, loader: int) -> Pending:
        return self.batches_pending


class Loader(WorkerLoader):
    """A loader whose batches are the letters of a text."""

    def __init__(self, passes: Passes, text: str) -> None:
        super().__init__(0, passes)
        self._text = text

    def batches(self, leases: LeaseCalls | None, skip: int = 0, /) -> Iterator[tuple[Any, int]]:
        return ((batch, 1) for batch in self._text)

    def usual_length(self) -> int:
        return len(self._text)

    dealt = usual_length


def read(passes: Passes, batches: str, pushes: dict[int, bool], leave_after: int = 0) -> str:
    """One pass over ``batches``, a letter each, with a push after the n-th batch given for each n in ``pushes``, which
    counts or not: all that the script has had."""
    had = ""
    for batch in Loader(passes, batches):
        had += batch
        if len(had) in pushes:
            passes.told = pushes[len(had)]
        if len(had) == leave_after:
            break
    return had


def test_the_batches_of_a_dropped_push_come_again_before_others() -> None:
    assert read(Passes(), "abcd", {1: True, 3: False, 5: True, 6: True}) == "abcbcd"


def test_so_do_those_that_were_accumulated_over_the_end_of_a_pass() -> None:
    passes = Passes()
    assert read(passes, "abc", {2: True}) == "abc"
    assert read(passes, "de", {1: False, 3: True}) == "dcde"


def test_so_do_those_of_a_push_behind_the_end_of_a_pass() -> None:
    passes = Passes()
    read(passes, "ab", {})
    passes.told = False
    assert read(passes, "c", {3: True}) == "abc"


def test_what_counted_behind_the_end_does_not_come_again() -> None:
    passes = Passes()
    read(passes, "abc", {}, leave_after=2)
    passes.told = True
    assert read(passes, "de", {1: False, 2: True}) == "dde"


def test_an_evaluations_batches_do_not_come_again() -> None:
    passes = Passes()
    read(passes, "abc", {2: True})
    read(passes, "xyz", {})
    passes.batches_pending.forget()
    assert read(passes, "d", {1: False, 3: True}) == "dcd"


def test_a_pass_with_a_push_is_no_evaluation() -> None:
    passes = Passes()
    read(passes, "abc", {2: True})
    passes.batches_pending.forget()  # gradients may look as they did when it began
    assert read(passes, "d", {1: False, 3: True}) == "dcd"
