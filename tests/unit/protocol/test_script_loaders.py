"""The record of a loader in the script's process, and how the loops over several loaders are nested."""

from __future__ import annotations

from itertools import product

import pytest

from paceline.protocol.reading_patterns import ReadAhead, ReadAheadDetector, SecondLoaderPosition
from paceline.protocol.script_loaders import (
    LoaderEvent,
    LoaderRole,
    OutermostLoaderLoop,
    PositionRestore,
    ReadState,
    ScriptLoader,
    ScriptLoaders,
)


def begin_epoch(*, is_for_loop: bool = True) -> tuple[ScriptLoaders, OutermostLoaderLoop]:
    loaders = ScriptLoaders()
    loop = OutermostLoaderLoop(0, 3, 0, is_real_training=True, is_for_loop=is_for_loop)
    loaders[0].start_loop(is_training=True)
    loaders.set_outer_loop(loop)
    return loaders, loop


@pytest.mark.usefixtures("any_event_order")
def test_read_state_matches_history_of_any_four_events() -> None:
    opening = {LoaderEvent.LOOP_STARTED: True, LoaderEvent.LOOP_CONTINUED: True, LoaderEvent.LOOP_ENDED: False}
    reading = {LoaderEvent.LOOP_STARTED: False, LoaderEvent.LOOP_CONTINUED: True, LoaderEvent.BATCH_FETCHED: True}
    for events in product(LoaderEvent, repeat=4):
        record, is_open, has_batch = ScriptLoader(), False, False
        for event in events:
            record.advance(event)
            is_open, has_batch = opening.get(event, is_open), reading.get(event, has_batch)
        assert (record.is_open, record.state in (ReadState.READING, ReadState.ENDED)) == (is_open, has_batch), events


@pytest.mark.usefixtures("any_event_order")
def test_main_loader_keeps_role() -> None:
    record = ScriptLoader()
    for event in (LoaderEvent.STEPPED_AS_MAIN, *LoaderEvent):
        record.advance(event)
        assert record.role is LoaderRole.MAIN


def test_unlisted_event_raises_only_for_listed_state_machines() -> None:
    record = ScriptLoader(ReadState.READING)
    record.advance(LoaderEvent.STEPPED_AS_MAIN)
    with pytest.raises(AssertionError, match=r"STEPPED_AS_SECOND in LoaderRole\.MAIN"):
        record.advance(LoaderEvent.STEPPED_AS_SECOND)


def test_step_is_remembered_until_next_loop_starts() -> None:
    record = ScriptLoader(ReadState.READING, has_stepped_in_loop=True, was_open_at_last_step=True)
    record.end_loop()
    assert (record.has_stepped_in_loop, record.was_open_at_last_step) == (True, False)
    record.start_loop(is_training=False)
    assert (record.has_stepped_in_loop, record.is_training) == (False, False)


def test_second_loader_continues_at_saved_position_for_one_loop() -> None:
    record = ScriptLoader()
    record.advance(LoaderEvent.POSITION_LOADED)
    assert (record.role, record.restore, record.is_open) == (LoaderRole.SECOND, PositionRestore.PENDING, False)
    record.continue_loop(SecondLoaderPosition(1, 7, 2, 5, is_read_first=False), grad_version=0)
    assert (record.restore, record.epoch_override, record.num_batches_to_skip) == (PositionRestore.CONTINUED, 7, 5)
    assert record.training_loop == OutermostLoaderLoop(1, 7, 0, is_real_training=True, num_batches=5)
    record.advance(LoaderEvent.RESTORE_ENDED)
    record.end_loop()
    assert (record.role, record.restore, record.epoch_override) == (LoaderRole.SECOND, PositionRestore.OFF, None)


@pytest.mark.parametrize(
    ("is_epoch_over", "read", "is_second"),
    [(False, [1], True), (True, [1, 2], True), (True, [], True), (True, [1], False)],
)
def test_second_loader_loses_role_only_without_main_loader(
    is_epoch_over: bool, read: list[int], is_second: bool
) -> None:
    loaders, _ = begin_epoch()
    loaders[1].advance(LoaderEvent.STEPPED_AS_SECOND)
    if is_epoch_over:
        loaders.forget_finished_loop(0)
    loaders.loaders_of_step.update(read)
    assert [loaders.pop_loaders_of_step(), loaders.pop_loaders_of_step()] == [read, []]
    assert loaders.may_read_within_step == is_second
    assert loaders.can_begin_outer_loop(1, is_for_loop=True) != is_second


def test_iterator_encloses_only_iterators_and_only_after_step() -> None:
    assert not begin_epoch()[0].can_begin_outer_loop(1, is_for_loop=True)
    loaders, _ = begin_epoch(is_for_loop=False)
    assert loaders.can_begin_outer_loop(1, is_for_loop=False)
    loaders[0].last_step_epoch = 0
    assert not loaders.can_begin_outer_loop(1, is_for_loop=False)
    assert loaders.can_begin_outer_loop(1, is_for_loop=True)


def test_outer_loop_outlasts_nested_loop_over_same_loader() -> None:
    loaders, loop = begin_epoch()
    loaders[0].is_nested = True
    assert loaders.find_outer_loop(0) is None
    loaders.forget_finished_loop(0)
    assert loaders.find_outer_loop(0) is loop
    loaders.forget_finished_loop(0)
    assert (loaders.outer_loop, loaders[0].num_loops_by_epoch) == (None, {3: 1})


def test_evaluation_is_within_training_batch_only_after_step() -> None:
    loaders, loop = begin_epoch()
    loop.num_batches, loop.is_waiting_for_batch = 1, False
    assert not loaders.is_loop_within_training_batch(1)
    loop.batch_count_at_last_step = 1
    assert [loaders.is_loop_within_training_batch(loader) for loader in (0, 1)] == [False, True]


@pytest.mark.parametrize(
    ("lines_by_step", "expected"),
    [([[5], [5]], None), ([[5, 5], [5, 5]], None), ([[2, 5], [5]], ReadAhead(1, 2, is_after_backward=False))],
)
def test_read_ahead_is_detected_at_second_step(lines_by_step: list[list[int]], expected: ReadAhead | None) -> None:
    detector, found = ReadAheadDetector(), []
    for lines in lines_by_step:
        for line in lines:
            detector.record_batch([line].pop, lambda: False)
        found.append(detector.detect())
    assert found == [None, expected]
