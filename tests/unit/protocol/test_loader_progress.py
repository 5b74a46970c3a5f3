"""The runtime's record of a loader: its phases, the outcome of a loop, and the numbers of unsynced epochs."""

from __future__ import annotations

from itertools import product
from typing import get_args

import pytest

from paceline.protocol.loader_progress import (
    EpochShard,
    LoaderLoop,
    LoaderProgress,
    LoaderTable,
    LoopEvent,
    LoopOutcome,
    LoopPhase,
)


def open_loops(*lengths: int) -> LoaderTable:
    """Returns loaders from each of which the script has read one training batch, as ``zip`` does."""
    loaders = LoaderTable()
    loaders.num_wrapped = len(lengths)
    for loader, length in enumerate(lengths):
        loaders.open_loop(loader, LoaderLoop(length, True, 0, batch_count_at_last_batch=loader + 1))
    return loaders


@pytest.mark.usefixtures("any_event_order")
def test_phase_keeps_open_loop_and_due_barrier_in_any_order_of_events() -> None:
    for events in product(get_args(LoopEvent), repeat=4):
        loaders = open_loops(3)
        is_open, is_due = True, False
        for event in events:
            loaders.advance(0, event)
            is_open = {"open": True, "close": False}.get(event, is_open)
            is_due = {"defer barrier": True, "enter barrier": False}.get(event, is_due)
            assert bool(loaders.active) == is_open, events
            assert bool(loaders.in_phases(LoopPhase.BARRIER_DUE, LoopPhase.REOPENED)) == is_due, events


def test_unlisted_event_raises_in_tests() -> None:
    with pytest.raises(AssertionError, match=r"unlisted transition: enter barrier in LoopPhase\.OPEN"):
        open_loops(3).advance(0, "enter barrier")


def test_replayed_epoch_leaves_loader_unread_and_unwrapped() -> None:
    loaders = LoaderTable()
    loaders.advance(0, "close")
    assert (loaders[0].phase, loaders.wrapped) == (LoopPhase.UNREAD, [])


def test_training_loader_stays_one_after_empty_epoch() -> None:
    record = LoaderProgress()
    seen = []
    for outcome in (LoopOutcome.EMPTY, LoopOutcome.TRAINED, LoopOutcome.EMPTY):
        record.record_outcome(outcome)
        seen.append(record.is_training)
    assert seen == [False, True, True]


@pytest.mark.parametrize(
    ("facts", "outcome"),
    [
        ("batch backward step", LoopOutcome.TRAINED),
        ("batch", LoopOutcome.EVALUATED),
        ("batch known", LoopOutcome.EVALUATED),
        ("batch backward", LoopOutcome.EVALUATED),
        ("batch backward known", LoopOutcome.TRAINED),
        ("batch backward leased", LoopOutcome.TRAINED),
        ("known", LoopOutcome.EMPTY),
        ("resumed", LoopOutcome.EMPTY),
        ("resumed known", LoopOutcome.TRAINED),
        ("resumed known batch peek", LoopOutcome.EVALUATED),
    ],
)
def test_loop_outcome_follows_from_steps_and_gradients(facts: str, outcome: LoopOutcome) -> None:
    record = LoaderProgress(
        outcome=LoopOutcome.TRAINED if "known" in facts else None,
        loop=LoaderLoop(
            has_yielded_batch="batch" in facts, may_be_empty="resumed" in facts, was_single_batch_peek="peek" in facts
        ),
        shard=EpochShard(is_leased="leased" in facts),
    )
    assert record.classify_loop(int("step" in facts), int("backward" in facts)) is outcome


@pytest.mark.parametrize(("lengths", "second"), [((9, 2), 1), ((2, 9), 0), ((4, 4), 1)])
def test_second_loader_is_shorter_or_later_one(lengths: tuple[int, int], second: int) -> None:
    for fetched in (0, 1):
        loaders = open_loops(*lengths)
        assert [loaders.detect_second_loader(fetched) for _ in range(2)] == [second, None]


def test_second_loader_stays_one_only_within_main_loop() -> None:
    loaders = open_loops(9, 2)
    loaders.training_loader = 0
    loaders.detect_second_loader(1)
    for closed, is_second in ((1, True), (0, False)):
        loaders.advance(closed, "close")
        loaders.open_loop(1, LoaderLoop(2, True, 4))
        assert loaders[1].is_second == is_second


def test_unsynced_epochs_never_repeat_and_survive_restart() -> None:
    loaders = open_loops(2)
    assert loaders.next_unsynced_epoch(0) is None
    epochs = set()
    for num_finished in range(3):
        loaders.reset_counts(num_finished)
        for _ in range(3):
            loaders[0].count_unsynced_epoch()
            epoch = loaders.next_unsynced_epoch(0)
            assert epoch is not None
            epochs.add(epoch)
            restarted = LoaderTable()
            restarted.reset_counts(num_finished)
            restarted.restore_second_loader(0, LoaderLoop(), epoch)
            assert (restarted.next_unsynced_epoch(0), restarted[0].phase) == (epoch, LoopPhase.CLOSED)
    assert len(epochs) == 9


def test_empty_epochs_count_until_run_finishes_epoch() -> None:
    loaders = open_loops(0)
    counts = []
    for num_finished in (0, 0, 1):
        loaders.open_loop(0, LoaderLoop(0, True, 0))
        loaders.reset_counts(num_finished)
        counts.append(loaders[0].num_empty_epochs)
    assert counts == [1, 2, 0]
