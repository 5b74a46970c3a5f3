"""Claims about reducers of averages, in protocol/hosts/reduce_scatter.py: how values are shared out, and what is
averaged when."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.protocol.hosts.reduce_scatter import ReduceScatterTracker, shard_range, split_range

SUB_BUCKETS = (0, 2, 3)  # cell 1 is so small that this reducer has no share of it


@given(start=st.integers(0, 1000), size=st.integers(0, 5000), most=st.integers(1, 700), reducers=st.integers(1, 9))
def test_each_value_is_in_exactly_one_reducer_shard(start: int, size: int, most: int, reducers: int) -> None:
    cells = split_range(start, start + size, most)
    assert all(stop - first <= most for first, stop in cells)
    shares = [shard_range(*cell, reducer, reducers) for cell in cells for reducer in range(reducers)]
    assert [place for first, stop in shares for place in range(first, stop)] == list(range(start, start + size))


@given(size=st.integers(0, 10**6), reducers=st.integers(1, 9))
def test_reducer_shards_are_balanced(size: int, reducers: int) -> None:
    sizes = [stop - first for first, stop in (shard_range(0, size, reducer, reducers) for reducer in range(reducers))]
    assert max(sizes) - min(sizes) <= 32


class World:
    """Of one step: what each of three members has sent last, and what member 1 has averaged it to."""

    def __init__(self, number: int) -> None:
        self.gathering = ReduceScatterTracker(1, range(3), SUB_BUCKETS)
        self.number = number
        self.sent = {(member, cell): 0 for member in range(3) for cell in SUB_BUCKETS}  # its editions
        self.averaged: dict[int, tuple[list[int], tuple[float, ...]]] = {}

    def send(self, member: int, cell: int) -> None:
        self.sent[member, cell] += 1
        self.gathering.on_gradient_shard(member, self.number, cell)

    def now(self, cell: int) -> tuple[list[int], tuple[float, ...]]:
        return [self.sent[member, cell] for member in range(3)], self.gathering.host_weights

    def average(self, between: list[tuple[int, int]] = []) -> None:  # noqa: B006
        """The next cell, while other parts come."""
        cell, ticket = self.gathering.pop_ready_sub_bucket()
        made = self.now(cell)
        assert 0 not in made[0]
        for member, other in between:
            self.send(member, other)
        self.averaged[cell] = made
        self.gathering.mark_averaged(self.number, cell, ticket, made[1])

    def average_all(self) -> None:
        while self.gathering.has_ready_sub_bucket:
            self.average()


parts = st.tuples(st.integers(0, 2), st.sampled_from(SUB_BUCKETS))


@given(
    steps=st.lists(st.one_of(parts, st.just("average"), st.lists(parts, max_size=2)), max_size=40),
    shares=st.sampled_from([(1 / 3,) * 3, (0.5, 0.25, 0.25)]),
    early=st.booleans(),
)
def test_complete_average_uses_latest_gradients_and_weights(
    steps: list[object], shares: tuple[float, ...], early: bool
) -> None:
    world = World(4)
    gathering = world.gathering
    gathering.start_step(4)
    for step in steps:
        if isinstance(step, tuple):
            world.send(*step)
        elif gathering.has_ready_sub_bucket:
            world.average(step if isinstance(step, list) else [])
        assert not gathering.should_announce_averages
    for member in range(3):
        for cell in SUB_BUCKETS:
            if not world.sent[member, cell]:
                world.send(member, cell)
    if early:
        gathering.set_host_weights(4, shares)
    for member in range(3):
        world.average_all()
        assert not gathering.should_announce_averages
        gathering.on_gradients_sent(member, 4)
    gathering.set_host_weights(4, shares)
    world.average_all()
    assert gathering.should_announce_averages
    assert world.averaged == {cell: ([world.sent[member, cell] for member in range(3)], shares) for cell in SUB_BUCKETS}
    gathering.on_averages_sent(1, 4)
    assert not gathering.should_announce_averages  # it is told once


def test_average_is_complete_when_all_reducers_report() -> None:
    gathering = ReduceScatterTracker(0, range(2), (0,))
    gathering.start_step(7)
    gathering.on_averages_sent(0, 7)
    gathering.on_averages_sent(1, 6)
    assert not gathering.is_complete(7)
    gathering.on_averages_sent(1, 7)
    assert gathering.is_complete(7)
    assert not gathering.is_complete(8)


def test_allgather_average_is_complete_with_all_contributions() -> None:
    gathering = ReduceScatterTracker(0, range(2), (0,), use_all_gather=True)
    gathering.start_step(7)
    for member in range(2):
        gathering.on_gradient_shard(member, 7, 0)
        gathering.on_gradients_sent(member, 7)
    assert not gathering.has_all_gradients(7)  # the weights are not known
    gathering.set_host_weights(7, (0.75, 0.25))
    assert gathering.has_all_gradients(7)
    assert not gathering.is_complete(7)
    gathering.on_gradient_shard(1, 8, 0)  # who has stepped is ahead
    gathering.on_gradients_sent(1, 8)
    cell, ticket = gathering.pop_ready_sub_bucket()
    gathering.mark_averaged(7, cell, ticket, gathering.host_weights)
    assert gathering.is_complete(7)
    gathering.start_step(8)
    assert not gathering.is_complete(8)


def test_gradients_of_adjacent_steps_may_arrive_early_or_late() -> None:
    gathering = ReduceScatterTracker(0, range(2), (0,))
    gathering.start_step(7)
    gathering.on_gradient_shard(1, 8, 0)
    gathering.on_gradient_shard(0, 7, 0)
    assert not gathering.has_ready_sub_bucket  # the other has done with round 7
    gathering.start_step(8)
    gathering.on_gradient_shard(0, 8, 0)
    assert gathering.has_ready_sub_bucket
    cell, ticket = gathering.pop_ready_sub_bucket()
    gathering.mark_averaged(7, cell, ticket, gathering.host_weights)  # begun before, with what was there then
    gathering.on_gradients_sent(0, 8)
    gathering.on_gradients_sent(1, 8)
    gathering.set_host_weights(7, (0.5, 0.5))
    gathering.set_host_weights(8, (0.5, 0.5))
    assert not gathering.should_announce_averages
    gathering.on_gradient_shard(1, 7, 0)  # it was on the way
    gathering.mark_averaged(8, cell, ticket, gathering.host_weights)
    assert gathering.should_announce_averages


def test_step_is_cancelled_by_solo_push_or_when_finished() -> None:
    gathering = ReduceScatterTracker(0, range(2), (0,))
    gathering.start_step(7)
    assert not gathering.is_cancelled(7)
    gathering.on_cancelled(1, 7)
    assert gathering.is_cancelled(7)
    assert not gathering.is_cancelled(8)
    gathering.start_step(8)
    assert gathering.is_cancelled(7)


def test_solo_push_to_next_step_does_not_cancel_current_step() -> None:
    gathering = ReduceScatterTracker(1, (0, 1, 2), SUB_BUCKETS)
    gathering.start_step(7)
    for member in range(3):
        gathering.on_averages_sent(member, 7)
    gathering.on_cancelled(2, 8)
    assert gathering.is_complete(7)
    assert not gathering.is_cancelled(7)
    gathering.start_step(8)
    assert gathering.is_cancelled(8)
    gathering.start_step(9)
    assert not gathering.is_cancelled(9)


def test_skipped_step_is_detected_from_later_messages() -> None:
    """What it says is kept for that step, so that without it all would wait for its parts of this one."""
    for deliver in (
        lambda gathering, number: gathering.on_gradient_shard(1, number, 0),
        lambda gathering, number: gathering.on_gradients_sent(1, number),
        lambda gathering, number: gathering.on_averages_sent(1, number),
        lambda gathering, number: gathering.on_cancelled(1, number),
    ):
        gathering = ReduceScatterTracker(0, range(2), (0,))
        gathering.start_step(4)
        for number in (4, 5, 4, 700):  # a step or an epoch ahead
            deliver(gathering, number)
        deliver(gathering, 2**61)
        with pytest.raises(InvalidMessageError, match=f"worker 1 sent a message for step 5 after one for step {2**61}"):
            deliver(gathering, 5)


@pytest.mark.parametrize("is_for_all", [True, False])
def test_host_may_leave_after_sending_everything(is_for_all: bool) -> None:
    gathering = ReduceScatterTracker(0, range(3), (0,), use_all_gather=is_for_all)
    gathering.start_step(1)
    tell = gathering.on_gradients_sent if is_for_all else gathering.on_averages_sent
    tell(0, 1)
    tell(2, 1)
    assert gathering.missing_ranks(1) == [1]
    tell(1, 1)
    assert gathering.missing_ranks(1) == []


def test_block_that_hosts_send_again_is_averaged_once_more_not_once_for_each() -> None:
    world = World(1)
    world.gathering.start_step(1)
    for member in range(3):
        world.send(member, 0)
    world.average_all()
    for member in (0, 1):
        world.send(member, 0)
        assert not world.gathering.has_ready_sub_bucket
    world.gathering.on_gradients_sent(2, 1)  # without a second version
    world.average_all()
    assert world.averaged[0] == world.now(0)
