"""The lease table: every batch of an epoch counts once, whatever the workers do and in whatever order."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.core.data.lease_table import _NUM_COMMITTED, RING_SIZE, LeaseTable, words_needed


def make_lease_table(workers: int) -> LeaseTable:
    return LeaseTable([0] * words_needed(workers), workers)


def num_committed_batches(lease_table: LeaseTable) -> int:
    return lease_table._words[_NUM_COMMITTED]


class SimulatedWorker:
    """A loader that draws up to ``ahead`` batches before it gives them to a script, which pushes now and then."""

    def __init__(self, lease_table: LeaseTable, rank: int, ahead: int, total: int) -> None:
        self.lease_table, self.rank, self.ahead, self.total = lease_table, rank, ahead, total
        self.drawn: list[int] = []
        self.begun: list[int] = []
        self.counted: list[int] = []
        self.empty = False

    @property
    def done(self) -> bool:
        return self.empty and not self.drawn

    def act(self, random_: random.Random) -> None:
        if not self.empty and len(self.drawn) <= self.ahead:
            lease = self.lease_table.acquire(self.rank, self.total)
            if lease is None:
                self.empty = True
            else:
                self.drawn.append(lease)
        elif self.drawn:
            lease = self.drawn.pop(0)
            if self.lease_table.start_lease(self.rank):
                self.begun.append(lease)
        if self.begun and random_.random() < 0.5:
            self.push()

    def push(self) -> None:
        self.lease_table.commit(self.rank)
        self.counted += self.begun
        self.begun = []


@given(st.integers(1, 5), st.integers(0, 40), st.integers(0, 4), st.integers(0, 2**32))
def test_each_batch_counts_once_per_epoch(workers: int, total: int, ahead: int, seed: int) -> None:
    random_, lease_table = random.Random(seed), make_lease_table(workers)
    for epoch in range(3):
        present = list(range(workers))
        those = [SimulatedWorker(lease_table, rank, random_.randint(0, ahead), total) for rank in present]
        for one in random_.sample(those, workers):
            lease_table.start_epoch(epoch, one.rank, present)
        while not all(one.done for one in those):
            random_.choice(those).act(random_)
        for one in those:
            one.push()
        assert Counter(lease for one in those for lease in one.counted) == Counter(range(total))
        assert num_committed_batches(lease_table) == total


@given(st.integers(1, 6), st.integers(6, 30), st.integers(0, 2**32))
def test_each_worker_gets_batch_if_enough_exist(workers: int, total: int, seed: int) -> None:
    lease_table, present = make_lease_table(workers), list(range(workers))
    for rank in present:
        lease_table.start_epoch(0, rank, present)
    random_ = random.Random(seed)
    greedy = random_.randrange(workers)
    while lease_table.acquire(greedy, total) is not None:
        pass
    assert all(lease_table.acquire(rank, total) is not None for rank in present if rank != greedy)


def test_nothing_is_reserved_for_exited_workers() -> None:
    lease_table = make_lease_table(3)
    lease_table.start_epoch(0, 0, [0, 2])
    lease_table.start_epoch(0, 2, [0, 2])
    assert sorted(lease for _ in range(3) if (lease := lease_table.acquire(0, 4)) is not None) == [0, 2, 3]
    assert lease_table.acquire(0, 4) is None
    assert lease_table.acquire(2, 4) == 1


def test_started_batches_are_counted_once_per_epoch() -> None:
    lease_table = make_lease_table(2)
    for rank in (0, 1):
        lease_table.start_epoch(0, rank, [0, 1])
    for rank in (0, 0, 1):
        lease_table.acquire(rank, 10)
        lease_table.start_lease(rank)
    lease_table.acquire(0, 10)
    assert lease_table.num_started_in_epoch == 3
    lease_table.commit(0, 1)
    lease_table.release(0, include_started=True)
    assert lease_table.num_started_in_epoch == 2
    resumed = make_lease_table(2)
    resumed.restore_progress(*lease_table.epoch_progress())
    assert resumed.num_started_in_epoch == 1
    lease_table.start_epoch(1, 0, [0])
    lease_table.release(1, include_started=True)
    assert lease_table.num_started_in_epoch == 0


def test_released_batches_are_reacquired_in_order() -> None:
    lease_table = make_lease_table(2)
    for rank in (0, 1):
        lease_table.start_epoch(0, rank, [0, 1])
    assert [lease_table.acquire(0, 10) for _ in range(4)] == [0, 2, 3, 4]
    assert lease_table.start_lease(0)
    lease_table.release(0, include_started=False)
    assert [lease_table.acquire(1, 10) for _ in range(5)] == [1, 2, 3, 4, 5]
    lease_table.release(0, include_started=True)
    assert lease_table.acquire(1, 10) == 0


def test_reserved_batch_is_freed_when_worker_exits() -> None:
    lease_table = make_lease_table(2)
    for rank in (0, 1):
        lease_table.start_epoch(0, rank, [0, 1])
    lease_table.release(1, include_started=False)
    assert {lease_table.acquire(0, 3) for _ in range(3)} == {0, 1, 2}


def test_unstarted_leases_are_stolen_once_from_end() -> None:
    lease_table = make_lease_table(3)
    for rank in (0, 1, 2):
        lease_table.start_epoch(0, rank, [0, 1, 2])
    assert [lease_table.acquire(0, 6) for _ in range(4)] == [0, 3, 4, 5]
    assert lease_table.start_lease(0)
    assert [lease_table.acquire(1, 6) for _ in range(3)] == [1, 5, 4]
    assert lease_table.start_lease(1)
    assert [lease_table.acquire(2, 6) for _ in range(3)] == [2, 3, None]
    assert [lease_table.start_lease(2), lease_table.start_lease(2)] == [True, True]
    assert [lease_table.start_lease(0) for _ in range(3)] == [False, False, False]
    assert lease_table.acquire(0, 6) is None  # what was taken once stays where it is


def test_secured_batch_cannot_be_stolen() -> None:
    lease_table = make_lease_table(2)
    lease_table.start_epoch(0, 0, [0, 1])
    lease_table.start_epoch(0, 1, [0, 1])
    assert [lease_table.acquire(0, 5), lease_table.acquire(0, 5), lease_table.acquire(0, 5)] == [0, 2, 3]
    assert lease_table.start_lease(0)
    assert lease_table.reserve_unstealable_batch(0, 5) == (True, None)  # the second
    assert [lease_table.acquire(1, 5) for _ in range(4)] == [1, 4, 3, None]
    assert [lease_table.start_lease(1) for _ in range(3)] == [True] * 3
    assert [lease_table.start_lease(0), lease_table.start_lease(0)] == [True, False]
    assert lease_table.reserve_unstealable_batch(0, 5) == (False, None)  # what the other has taken is not taken back


def test_worker_without_lease_acquires_one_to_secure() -> None:
    lease_table = make_lease_table(2)
    lease_table.start_epoch(0, 0, [0])
    assert lease_table.acquire(0, 3) == 0
    assert lease_table.start_lease(0)
    assert lease_table.reserve_unstealable_batch(0, None) == (False, None)
    assert lease_table.reserve_unstealable_batch(0, 3) == (True, 1)
    assert lease_table.reserve_unstealable_batch(0, 3) == (True, None)
    assert [lease_table.acquire(1, 3), lease_table.acquire(1, 3)] == [2, None]
    assert lease_table.start_lease(0)
    assert lease_table.reserve_unstealable_batch(0, 3) == (True, 2)  # the other has not begun it
    assert not lease_table.start_lease(1)


def test_stream_gets_no_batch_before_current_position() -> None:
    lease_table = make_lease_table(2)
    for rank in (0, 1):
        lease_table.start_epoch(0, rank, [0, 1])
    assert [lease_table.acquire(1, None, 0), lease_table.acquire(1, None, 2)] == [1, 2]
    lease_table.release(1, include_started=False)
    assert lease_table.acquire(0, None, 0) == 0
    assert lease_table.acquire(0, None, 2) == 2
    assert lease_table.acquire(0, None, 3) == 3


def test_leases_past_stream_end_are_not_started_next() -> None:
    lease_table = make_lease_table(1)
    lease_table.start_epoch(0, 0, [0])
    assert [lease_table.acquire(0, None, 0), lease_table.acquire(0, None, 1)] == [0, 1]
    assert lease_table.start_lease(0)
    lease_table.cancel_last_lease(0)
    assert lease_table.acquire(0, None, 2) == 2
    assert lease_table.start_lease(0)
    lease_table.release(0, include_started=False)
    assert lease_table.num_released_batches == 0


def test_endless_epoch_does_not_fill_table() -> None:
    lease_table = make_lease_table(1)
    lease_table.start_epoch(0, 0, [0])
    for ordinal in range(3 * RING_SIZE):
        assert lease_table.acquire(0, None, ordinal) == ordinal
        assert lease_table.start_lease(0)
    lease_table.commit(0)
    assert num_committed_batches(lease_table) == 3 * RING_SIZE


def test_prefetch_beyond_capacity_asserts() -> None:
    lease_table = make_lease_table(1)
    lease_table.start_epoch(0, 0, [0])
    for ordinal in range(RING_SIZE):
        lease_table.acquire(0, None, ordinal)
    with pytest.raises(AssertionError, match="ring buffer"):
        lease_table.acquire(0, None, RING_SIZE)


def test_dead_workers_uncommitted_leases_are_released() -> None:
    lease_table = make_lease_table(2)
    lease_table.start_epoch(0, 0, [0, 1])
    assert [lease_table.acquire(0, 8) for _ in range(4)] == [0, 2, 3, 4]
    assert lease_table.start_lease(0)
    assert lease_table.start_lease(0)
    place = lease_table.num_batches_started(0)
    assert lease_table.start_lease(0)
    lease_table.commit(0, place)  # its last push came after two of the three
    assert num_committed_batches(lease_table) == 2
    lease_table.commit(0, place)
    assert num_committed_batches(lease_table) == 2
    lease_table.release(0, include_started=True)
    assert lease_table.num_released_batches == 2
    lease_table.start_epoch(0, 0, [0, 1])
    assert [lease_table.acquire(0, 8) for _ in range(3)] == [3, 4, 5]


@given(st.integers(1, 4), st.integers(0, 30), st.integers(0, 3), st.integers(0, 10**6), st.integers(0, 40))
def test_remaining_batches_can_be_resharded(workers: int, total: int, ahead: int, seed: int, turns: int) -> None:
    """A lease table stopped in the middle, and another for more workers filled with what it had left."""
    random_ = random.Random(seed)
    lease_table = make_lease_table(workers)
    all_workers = [SimulatedWorker(lease_table, rank, ahead, total) for rank in range(workers)]
    for rank in range(workers):
        lease_table.start_epoch(0, rank, range(workers))
    for _ in range(turns):
        random_.choice(all_workers).act(random_)
    counted = [ordinal for worker in all_workers for ordinal in worker.counted]
    epoch, first, before, committed = lease_table.epoch_progress()
    other = make_lease_table(workers + 1)
    assert other.is_unused
    other.restore_progress(epoch, first, before, committed)
    assert not other.is_unused
    assert num_committed_batches(other) == len(counted)
    assert other.epoch_progress() == (epoch, first, before, committed)
    found = []
    for rank in range(workers + 1):
        other.start_epoch(0, rank, range(workers + 1))
    while (ordinal := other.acquire(0, total)) is not None:
        found.append(ordinal)
    assert sorted([*counted, *found]) == list(range(total))


def test_full_ring_commits_one_lease_per_acquire() -> None:
    lease_table = make_lease_table(1)
    lease_table.start_epoch(0, 0, [])
    for ordinal in range(RING_SIZE):
        lease_table.acquire(0, None, ordinal)
    assert [lease_table.start_lease(0) for _ in range(3)] == [True] * 3
    lease_table.acquire(0, None, RING_SIZE)
    assert num_committed_batches(lease_table) == 1


def test_full_ring_does_not_commit_stolen_lease() -> None:
    lease_table = make_lease_table(2)
    lease_table.start_epoch(0, 0, [])
    for _ in range(RING_SIZE):
        lease_table.acquire(0, RING_SIZE)
    assert lease_table.acquire(1, RING_SIZE) == RING_SIZE - 1
    assert [lease_table.start_lease(0) for _ in range(RING_SIZE)] == [True] * (RING_SIZE - 1) + [False]
    for ordinal in range(RING_SIZE, 2 * RING_SIZE):
        lease_table.acquire(0, None, ordinal)
    assert num_committed_batches(lease_table) == RING_SIZE - 1


def test_all_leases_in_rings_can_be_released() -> None:
    lease_table = make_lease_table(1)
    lease_table.start_epoch(0, 0, [])
    for ordinal in range(RING_SIZE):
        lease_table.acquire(0, None, ordinal)
    lease_table.release(0, include_started=False)
    assert lease_table.num_released_batches == RING_SIZE
    assert lease_table.acquire(0, None, RING_SIZE) == RING_SIZE  # a stream that is past what came back
    with pytest.raises(AssertionError, match="too many batches"):
        lease_table.release(0, include_started=False)


def test_restored_leases_are_limited_by_capacity() -> None:
    lease_table = make_lease_table(1)
    lease_table.restore_progress(0, RING_SIZE, range(RING_SIZE), 0)
    assert lease_table.num_released_batches == RING_SIZE
    with pytest.raises(ValueError, match="1025 batches were released, and there is room for 1024"):
        make_lease_table(1).restore_progress(0, RING_SIZE + 1, range(RING_SIZE + 1), 0)


def test_new_epoch_starts_empty() -> None:
    """A script that goes through its loader twice at once: what the first epoch had in hand is not the second's."""
    lease_table = make_lease_table(1)
    lease_table.start_epoch(0, 0, [0])
    assert [lease_table.acquire(0, 3), lease_table.acquire(0, 3)] == [0, 1]
    assert lease_table.start_lease(0)
    lease_table.start_epoch(1, 0, [0])
    assert lease_table.acquire(0, 3) == 0
    assert lease_table.start_lease(0)
    lease_table.commit(0)
    assert num_committed_batches(lease_table) == 1
