"""Batches of a push that did not count come again, and nothing else does."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from paceline.core.data import loader_iterator
from paceline.core.data.loader_iterator import LeaseSource, WorkerLoader
from paceline.core.data.prefetch_tracker import PrefetchTracker
from paceline.protocol.script_loaders import BatchRetryBuffer, ScriptLoaders


class FakeEpochTracker(loader_iterator.LoaderHooks, loader_iterator.ShardQueries):
    """Of a worker whose pushes may be dropped; ``gradient_applied`` by the script below, as an exchange would."""

    finished = False

    def __init__(self) -> None:
        self.batches_pending = BatchRetryBuffer()
        self.gradient_applied: bool | None = None
        self.loaders = ScriptLoaders()
        self.prefetch_tracker = PrefetchTracker()

    @property
    def shards(self) -> loader_iterator.ShardQueries:
        return self

    def start_loop(self, loader: int, length: int | None) -> bool:
        return True

    def pop_was_gradient_applied(self, loader: int) -> bool | None:
        applied, self.gradient_applied = self.gradient_applied, None
        return applied

    def batch_retry_buffer(self, loader: int) -> BatchRetryBuffer:
        return self.batches_pending


class LetterLoader(WorkerLoader):
    """A loader whose batches are the letters of a text."""

    def __init__(self, passes: FakeEpochTracker, text: str) -> None:
        super().__init__(0, passes)
        self._text = text

    def iter_shard(self, leases: LeaseSource | None, skip: int = 0, /) -> Iterator[tuple[Any, int]]:
        return ((batch, 1) for batch in self._text)

    def nominal_num_batches(self) -> int:
        return len(self._text)

    exact_num_batches = nominal_num_batches


def read_epoch(passes: FakeEpochTracker, batches: str, pushes: dict[int, bool], leave_after: int = 0) -> str:
    """One pass over ``batches``, a letter each, with a push after the n-th batch given for each n in ``pushes``, which
    counts or not: all that the script has had."""
    had = ""
    for batch in LetterLoader(passes, batches):
        had += batch
        if len(had) in pushes:
            passes.gradient_applied = pushes[len(had)]
        if len(had) == leave_after:
            break
    return had


def test_dropped_push_batches_are_retried_first() -> None:
    assert read_epoch(FakeEpochTracker(), "abcd", {1: True, 3: False, 5: True, 6: True}) == "abcbcd"


def test_batches_accumulated_across_epoch_end_are_retried() -> None:
    passes = FakeEpochTracker()
    assert read_epoch(passes, "abc", {2: True}) == "abc"
    assert read_epoch(passes, "de", {1: False, 3: True}) == "dcde"


def test_batches_of_push_after_epoch_end_are_retried() -> None:
    passes = FakeEpochTracker()
    read_epoch(passes, "ab", {})
    passes.gradient_applied = False
    assert read_epoch(passes, "c", {3: True}) == "abc"


def test_batches_applied_after_epoch_end_are_not_retried() -> None:
    passes = FakeEpochTracker()
    read_epoch(passes, "abc", {}, leave_after=2)
    passes.gradient_applied = True
    assert read_epoch(passes, "de", {1: False, 2: True}) == "dde"


def test_evaluation_batches_are_not_retried() -> None:
    passes = FakeEpochTracker()
    read_epoch(passes, "abc", {2: True})
    read_epoch(passes, "xyz", {})
    passes.batches_pending.drop_if_untrained()
    assert read_epoch(passes, "d", {1: False, 3: True}) == "dcd"


def test_epoch_with_push_is_not_evaluation() -> None:
    passes = FakeEpochTracker()
    read_epoch(passes, "abc", {2: True})
    passes.batches_pending.drop_if_untrained()  # gradients may look as they did when it began
    assert read_epoch(passes, "d", {1: False, 3: True}) == "dcd"
