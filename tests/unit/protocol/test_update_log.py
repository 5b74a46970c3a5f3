"""The log against a plain list: what is appended is read back until it is RING entries old, and members are told."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paceline.paces import MAX_WORKERS
from paceline.protocol.server_group import encode_server_group, server_group_size
from paceline.protocol.update_log import (
    COPY,
    LOAD,
    RING_SIZE,
    STEP,
    LogEntry,
    UpdateLog,
    WorkerLastLogEntry,
    update_log_num_words,
)


class Words(list[int]):
    """Words of 64 bits without a sign, as memory has them; nothing outside of them."""

    def __setitem__(self, index, value):  # type: ignore[no-untyped-def, override]  # words are never sliced
        assert 0 <= index < len(self)
        assert 0 <= value < 2**64
        super().__setitem__(index, int(value))

    def __getitem__(self, index):  # type: ignore[no-untyped-def, override]
        assert 0 <= index < len(self)
        return super().__getitem__(index)


def make_log(workers: int) -> tuple[UpdateLog, Words]:
    words = Words([0] * update_log_num_words(workers))
    return UpdateLog(words, workers), words


def test_new_log_is_empty() -> None:
    log, _ = make_log(3)
    assert (log.last_appended_seq, log.param_version, log.last_load_seq, log.ready_workers) == (0, 0, 0, ())
    assert log.last_entry_of_worker(2) == WorkerLastLogEntry(0, 0, 0, 0)


def member_sets(workers: int) -> st.SearchStrategy[tuple[int, ...]]:
    return st.sets(st.integers(0, workers - 1), min_size=1).map(lambda members: tuple(sorted(members)))


@st.composite
def log_histories(draw: st.DrawFn) -> tuple[int, list[tuple[int, int, tuple[int, ...], int]]]:
    workers = draw(st.sampled_from([1, 2, 63, 64, 65, 128, 200, MAX_WORKERS]))
    entry = st.tuples(
        st.sampled_from([STEP, COPY, LOAD]), st.integers(0, workers - 1), member_sets(workers), st.integers(0, 2**40)
    )
    return workers, draw(st.lists(entry, max_size=30))


@given(log_histories())
def test_log_matches_list_and_counts_steps_and_loads(
    case: tuple[int, list[tuple[int, int, tuple[int, ...], int]]],
) -> None:
    workers, given_ = case
    log, words = make_log(workers)
    reader = UpdateLog(words, workers)  # another process's view
    entries: list[LogEntry] = []
    fates = {worker: WorkerLastLogEntry(0, 0, 0, 0) for worker in range(workers)}
    for number, (kind, by, members, staleness) in enumerate(given_, start=1):
        version = sum(entry.kind == STEP for entry in entries) + (kind == STEP)
        expected = LogEntry(number, kind, by, version, staleness, members)
        assert log.append(kind, by, members, staleness) == expected
        entries.append(expected)
        fates |= {member: WorkerLastLogEntry(number, version, by, len(members)) for member in members}
        assert (reader.last_appended_seq, reader.param_version) == (number, version)
        assert reader.last_load_seq == max((entry.seq for entry in entries if entry.kind == LOAD), default=0)
    assert [reader.read_entry(number) for number in range(1, len(entries) + 1)] == entries
    assert {worker: reader.last_entry_of_worker(worker) for worker in range(workers)} == fates


@given(st.lists(st.tuples(st.integers(0, 2**39), st.integers(0, 64)), max_size=2 * RING_SIZE), st.data())
def test_log_tracks_server_group_and_last_size_change(crews: list[tuple[int, int]], data: st.DataObject) -> None:
    log, words = make_log(2)
    reader = UpdateLog(words, 2)
    given_ = [encode_server_group(*server_group) for server_group in sorted(crews)]
    for server_group in given_:
        assert log.append(STEP, 0, (0,), 3, server_group).server_group == server_group
    newest = range(max(1, len(given_) - RING_SIZE + 1), len(given_) + 1)
    assert [reader.read_entry(number).server_group for number in newest] == [given_[number - 1] for number in newest]
    assert all(reader.read_entry(number).kind == STEP for number in newest)
    since, size = reader.server_group_start_and_size
    assert {server_group_size(server_group) for server_group in given_[max(since, 1) - 1 :]} <= {size}
    assert since <= 1 or server_group_size(given_[since - 2]) != size


def test_ring_keeps_only_latest_entries() -> None:
    log, _ = make_log(2)
    entries = [log.append(STEP, number % 2, (number % 2,), number) for number in range(3 * RING_SIZE + 5)]
    assert [log.read_entry(entry.seq) for entry in entries[-RING_SIZE:]] == entries[-RING_SIZE:]
    assert log.read_entry(entries[-RING_SIZE - 1].seq) != entries[-RING_SIZE - 1]
    assert RING_SIZE > MAX_WORKERS  # one entry a worker may be unapplied


def test_entry_is_invisible_until_fully_written() -> None:
    """Who reads without the lock must never find half an entry under a number that is said to be there."""
    seen: list[tuple[int, int]] = []

    class Watched(Words):
        def __setitem__(self, index, value):  # type: ignore[no-untyped-def, override]
            super().__setitem__(index, value)
            reader = UpdateLog(Words(self), 2)
            seen.append(
                (reader.last_appended_seq, reader.read_entry(1).author_rank if reader.last_appended_seq else -1)
            )
            if reader.last_appended_seq:
                assert reader.read_entry(1) == LogEntry(1, STEP, 1, 1, 7, (0, 1))
                assert (
                    reader.last_entry_of_worker(0) == reader.last_entry_of_worker(1) == WorkerLastLogEntry(1, 1, 1, 2)
                )
                assert reader.param_version == 1

    UpdateLog(Watched([0] * update_log_num_words(2)), 2).append(STEP, 1, (0, 1), 7)
    assert seen[-1] == (1, 1)
    assert len([appended for appended, _ in seen if appended]) == 1


@settings(max_examples=60)
@given(st.sampled_from([1, 64, 65, 130, MAX_WORKERS]).flatmap(lambda n: st.tuples(st.just(n), member_sets(n))))
def test_ready_workers_form_set_until_cleared(case: tuple[int, Sequence[int]]) -> None:
    workers, members = case
    log, words = make_log(workers)
    for member in reversed(members):
        log.mark_ready(member)
        log.mark_ready(member)
    assert log.ready_workers == UpdateLog(words, workers).ready_workers == tuple(members)
    assert log.last_appended_seq == log.param_version == 0
    log.append(STEP, 0, (0,))
    assert log.ready_workers == tuple(members)
    log.clear_ready()
    assert log.ready_workers == ()


@pytest.mark.parametrize("workers", [1, 2, 64, 65, MAX_WORKERS])
def test_each_worker_has_membership_and_last_entry(workers: int) -> None:
    log, _ = make_log(workers)
    log.append(STEP, workers - 1, range(workers))
    assert log.read_entry(1).members == tuple(range(workers))
    for worker in range(workers):
        log.append(COPY, worker, (worker,))
    assert [log.last_entry_of_worker(worker).seq for worker in range(workers)] == list(range(2, workers + 2))
    assert {log.last_entry_of_worker(worker).param_version for worker in range(workers)} == {1}


def test_ready_flags_of_dead_workers_are_withdrawn() -> None:
    log, _ = make_log(70)
    for worker in (0, 5, 66):
        log.mark_ready(worker)
    log.unmark_ready(66)
    log.unmark_ready(1)
    assert log.ready_workers == (0, 5)


def test_entry_is_visible_once_published() -> None:
    log, words = make_log(2)
    reader = UpdateLog(words, 2)
    assert not log.publish()
    log.append(STEP, 0, (0,))
    assert (log.last_appended_seq, reader.last_published_seq) == (1, 0)
    assert log.publish()
    assert reader.last_published_seq == 1
