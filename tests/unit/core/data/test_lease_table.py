"""The ledger: every batch of an epoch counts once, whatever the workers do and in whatever order."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.core.data.lease_table import RING, LeaseTable, words_needed


def make(workers: int) -> LeaseTable:
    return LeaseTable([0] * words_needed(workers), workers)


class Worker:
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
            lease = self.lease_table.draw(self.rank, self.total)
            if lease is None:
                self.empty = True
            else:
                self.drawn.append(lease)
        elif self.drawn:
            lease = self.drawn.pop(0)
            if self.lease_table.begin_lease(self.rank):
                self.begun.append(lease)
        if self.begun and random_.random() < 0.5:
            self.push()

    def push(self) -> None:
        self.lease_table.commit(self.rank)
        self.counted += self.begun
        self.begun = []


@given(st.integers(1, 5), st.integers(0, 40), st.integers(0, 4), st.integers(0, 2**32))
def test_every_batch_counts_once_an_epoch(workers: int, total: int, ahead: int, seed: int) -> None:
    random_, lease_table = random.Random(seed), make(workers)
    for epoch in range(3):
        present = list(range(workers))
        those = [Worker(lease_table, rank, random_.randint(0, ahead), total) for rank in present]
        for one in random_.sample(those, workers):
            lease_table.open(epoch, one.rank, present)
        while not all(one.done for one in those):
            random_.choice(those).act(random_)
        for one in those:
            one.push()
        assert Counter(lease for one in those for lease in one.counted) == Counter(range(total))
        assert lease_table.committed == total


@given(st.integers(1, 6), st.integers(6, 30), st.integers(0, 2**32))
def test_everyone_gets_a_batch_where_there_are_enough(workers: int, total: int, seed: int) -> None:
    lease_table, present = make(workers), list(range(workers))
    for rank in present:
        lease_table.open(0, rank, present)
    random_ = random.Random(seed)
    greedy = random_.randrange(workers)
    while lease_table.draw(greedy, total) is not None:
        pass
    assert all(lease_table.draw(rank, total) is not None for rank in present if rank != greedy)


def test_nothing_is_kept_for_those_who_have_left() -> None:
    lease_table = make(3)
    lease_table.open(0, 0, [0, 2])
    lease_table.open(0, 2, [0, 2])
    assert sorted(lease for _ in range(3) if (lease := lease_table.draw(0, 4)) is not None) == [0, 2, 3]
    assert lease_table.draw(0, 4) is None
    assert lease_table.draw(2, 4) == 1


def test_what_is_given_back_is_there_for_others_in_order() -> None:
    lease_table = make(2)
    for rank in (0, 1):
        lease_table.open(0, rank, [0, 1])
    assert [lease_table.draw(0, 10) for _ in range(4)] == [0, 2, 3, 4]
    assert lease_table.begin_lease(0)
    lease_table.release(0, begun=False)
    assert [lease_table.draw(1, 10) for _ in range(5)] == [1, 2, 3, 4, 5]
    lease_table.release(0, begun=True)
    assert lease_table.draw(1, 10) == 0


def test_what_is_kept_for_a_worker_that_leaves_goes_to_the_others() -> None:
    lease_table = make(2)
    for rank in (0, 1):
        lease_table.open(0, rank, [0, 1])
    lease_table.release(1, begun=False)
    assert {lease_table.draw(0, 3) for _ in range(3)} == {0, 1, 2}


def test_at_the_tail_what_is_not_begun_is_taken_from_the_end_and_once() -> None:
    lease_table = make(3)
    for rank in (0, 1, 2):
        lease_table.open(0, rank, [0, 1, 2])
    assert [lease_table.draw(0, 6) for _ in range(4)] == [0, 3, 4, 5]
    assert lease_table.begin_lease(0)
    assert [lease_table.draw(1, 6) for _ in range(3)] == [1, 5, 4]
    assert lease_table.begin_lease(1)
    assert [lease_table.draw(2, 6) for _ in range(3)] == [2, 3, None]
    assert [lease_table.begin_lease(2), lease_table.begin_lease(2)] == [True, True]
    assert [lease_table.begin_lease(0) for _ in range(3)] == [False, False, False]
    assert lease_table.draw(0, 6) is None  # what was taken once stays where it is


def test_a_batch_that_is_secured_is_taken_by_nobody() -> None:
    lease_table = make(2)
    lease_table.open(0, 0, [0, 1])
    lease_table.open(0, 1, [0, 1])
    assert [lease_table.draw(0, 5), lease_table.draw(0, 5), lease_table.draw(0, 5)] == [0, 2, 3]
    assert lease_table.begin_lease(0)
    assert lease_table.secure(0, 5) == (True, None)  # the second
    assert [lease_table.draw(1, 5) for _ in range(4)] == [1, 4, 3, None]
    assert [lease_table.begin_lease(1) for _ in range(3)] == [True] * 3
    assert [lease_table.begin_lease(0), lease_table.begin_lease(0)] == [True, False]
    assert lease_table.secure(0, 5) == (False, None)  # what the other has taken is not taken back


def test_who_has_drawn_none_draws_to_have_one_secured() -> None:
    lease_table = make(2)
    lease_table.open(0, 0, [0])
    assert lease_table.draw(0, 3) == 0
    assert lease_table.begin_lease(0)
    assert lease_table.secure(0, None) == (False, None)
    assert lease_table.secure(0, 3) == (True, 1)
    assert lease_table.secure(0, 3) == (True, None)
    assert [lease_table.draw(1, 3), lease_table.draw(1, 3)] == [2, None]
    assert lease_table.begin_lease(0)
    assert lease_table.secure(0, 3) == (True, 2)  # the other has not begun it
    assert not lease_table.begin_lease(1)


def test_a_stream_gets_no_batch_that_it_has_passed() -> None:
    lease_table = make(2)
    for rank in (0, 1):
        lease_table.open(0, rank, [0, 1])
    assert [lease_table.draw(1, None, 0), lease_table.draw(1, None, 2)] == [1, 2]
    lease_table.release(1, begun=False)
    assert lease_table.draw(0, None, 0) == 0
    assert lease_table.draw(0, None, 2) == 2
    assert lease_table.draw(0, None, 3) == 3


def test_what_lies_behind_the_end_of_a_stream_is_not_taken_for_what_is_begun_next() -> None:
    lease_table = make(1)
    lease_table.open(0, 0, [0])
    assert [lease_table.draw(0, None, 0), lease_table.draw(0, None, 1)] == [0, 1]
    assert lease_table.begin_lease(0)
    lease_table.drop(0)
    assert lease_table.draw(0, None, 2) == 2
    assert lease_table.begin_lease(0)
    lease_table.release(0, begun=False)
    assert lease_table.returned == 0


def test_a_pass_without_end_does_not_fill_the_ledger() -> None:
    lease_table = make(1)
    lease_table.open(0, 0, [0])
    for ordinal in range(3 * RING):
        assert lease_table.draw(0, None, ordinal) == ordinal
        assert lease_table.begin_lease(0)
    lease_table.commit(0)
    assert lease_table.committed == 3 * RING


def test_to_draw_more_ahead_than_there_is_room_for_is_our_own_fault() -> None:
    lease_table = make(1)
    lease_table.open(0, 0, [0])
    for ordinal in range(RING):
        lease_table.draw(0, None, ordinal)
    with pytest.raises(AssertionError, match="ahead"):
        lease_table.draw(0, None, RING)


def test_what_a_dead_worker_had_is_there_for_others_but_what_counts() -> None:
    lease_table = make(2)
    lease_table.open(0, 0, [0, 1])
    assert [lease_table.draw(0, 8) for _ in range(4)] == [0, 2, 3, 4]
    assert lease_table.begin_lease(0)
    assert lease_table.begin_lease(0)
    place = lease_table.begun(0)
    assert lease_table.begin_lease(0)
    lease_table.commit(0, place)  # its last push came after two of the three
    assert lease_table.committed == 2
    lease_table.commit(0, place)
    assert lease_table.committed == 2
    lease_table.release(0, begun=True)
    assert lease_table.returned == 2
    lease_table.open(0, 0, [0, 1])
    assert [lease_table.draw(0, 8) for _ in range(3)] == [3, 4, 5]


@given(st.integers(1, 4), st.integers(0, 30), st.integers(0, 3), st.integers(0, 10**6), st.integers(0, 40))
def test_what_is_left_can_be_dealt_to_others(workers: int, total: int, ahead: int, seed: int, turns: int) -> None:
    """A ledger stopped in the middle, and another for more workers filled with what it had left."""
    random_ = random.Random(seed)
    lease_table = make(workers)
    everybody = [Worker(lease_table, rank, ahead, total) for rank in range(workers)]
    for rank in range(workers):
        lease_table.open(0, rank, range(workers))
    for _ in range(turns):
        random_.choice(everybody).act(random_)
    counted = [ordinal for worker in everybody for ordinal in worker.counted]
    epoch, first, before, committed = lease_table.left()
    other = make(workers + 1)
    assert other.is_new
    other.refill(epoch, first, before, committed)
    assert not other.is_new
    assert other.committed == len(counted)
    assert other.left() == (epoch, first, before, committed)
    found = []
    for rank in range(workers + 1):
        other.open(0, rank, range(workers + 1))
    while (ordinal := other.draw(0, total)) is not None:
        found.append(ordinal)
    assert sorted([*counted, *found]) == list(range(total))


def test_when_the_ring_is_full_one_makes_room_for_one() -> None:
    lease_table = make(1)
    lease_table.open(0, 0, [])
    for ordinal in range(RING):
        lease_table.draw(0, None, ordinal)
    assert [lease_table.begin_lease(0) for _ in range(3)] == [True] * 3
    lease_table.draw(0, None, RING)
    assert lease_table.committed == 1


def test_what_another_has_taken_is_not_counted_when_the_ring_is_full() -> None:
    lease_table = make(2)
    lease_table.open(0, 0, [])
    for _ in range(RING):
        lease_table.draw(0, RING)
    assert lease_table.draw(1, RING) == RING - 1
    assert [lease_table.begin_lease(0) for _ in range(RING)] == [True] * (RING - 1) + [False]
    for ordinal in range(RING, 2 * RING):
        lease_table.draw(0, None, ordinal)
    assert lease_table.committed == RING - 1


def test_as_many_can_come_back_as_the_rings_hold() -> None:
    lease_table = make(1)
    lease_table.open(0, 0, [])
    for ordinal in range(RING):
        lease_table.draw(0, None, ordinal)
    lease_table.release(0, begun=False)
    assert lease_table.returned == RING
    assert lease_table.draw(0, None, RING) == RING  # a stream that is past what came back
    with pytest.raises(AssertionError, match="room"):
        lease_table.release(0, begun=False)


def test_as_many_are_taken_from_another_run_as_there_is_room_for() -> None:
    lease_table = make(1)
    lease_table.refill(0, RING, range(RING), 0)
    assert lease_table.returned == RING
    with pytest.raises(ValueError, match="1025 batches were given back, and there is room for 1024"):
        make(1).refill(0, RING + 1, range(RING + 1), 0)


def test_a_pass_begins_with_nothing_of_another() -> None:
    """A script that goes through its loader twice at once: what the first pass had in hand is not the second's."""
    lease_table = make(1)
    lease_table.open(0, 0, [0])
    assert [lease_table.draw(0, 3), lease_table.draw(0, 3)] == [0, 1]
    assert lease_table.begin_lease(0)
    lease_table.open(1, 0, [0])
    assert lease_table.draw(0, 3) == 0
    assert lease_table.begin_lease(0)
    lease_table.commit(0)
    assert lease_table.committed == 1
