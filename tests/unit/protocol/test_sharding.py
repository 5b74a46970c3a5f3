"""Law 8: who stands at the tail of a sharding goes on when all stand, to another deal if somebody was given up."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.protocol.sharding import (
    ALL_BATCHES,
    ShardAssignment,
    ShardingHistory,
    can_shard_epoch,
    check_resharded_batches,
    end_of_shard_wait_state,
    needs_reshard,
)
from paceline.protocol.sync_steps import (
    AWAITS_FINAL_AVERAGE,
    EXITED,
    GOT_NO_BATCH,
    RESTARTING,
    WaitDone,
    Waiting,
    find_contributors,
    loader_from_wait_state,
    next_awaited_worker,
)
from tests.support.list_run_state import ListRunState, run_state


def at_end_of_shard(gone: str = "000", *, empty: bool = False, sharding: int = 0) -> ListRunState:
    """Worker 1 is at the tail of a sharding of its first epoch over loader 0, the others are in that pass."""
    where = run_state(gone, "000", loader0="000")
    where.sharding_ids[0] = sharding
    where.wait_state[1] = end_of_shard_wait_state(0, sharding, is_empty=empty)
    return where


@pytest.mark.parametrize("sharding", [0, 3])
@pytest.mark.parametrize("empty", [False, True])
def test_end_of_shard_waits_for_all_but_exited_workers(sharding: int, empty: bool) -> None:
    where = at_end_of_shard(sharding=sharding, empty=empty)
    assert loader_from_wait_state(where.wait_state[1]) == 0
    assert check_resharded_batches(1, where) == Waiting(9, "worker 0 has not finished its part of the data")
    where.worker_state[0], where.wait_state[2] = RESTARTING, end_of_shard_wait_state(0, sharding, is_empty=False)
    assert isinstance(check_resharded_batches(1, where), Waiting)
    where.worker_state[0] = EXITED
    assert check_resharded_batches(1, where) is False
    where.needs_reshard[0] = 1
    assert check_resharded_batches(1, where) is True


def test_end_of_older_sharding_does_not_count_for_latest() -> None:
    where = at_end_of_shard("001")
    where.wait_state[0], where.sharding_ids[0] = end_of_shard_wait_state(0, 1, is_empty=False), 1
    assert check_resharded_batches(1, where) is True
    assert isinstance(check_resharded_batches(0, where), Waiting)


def test_end_of_shard_in_previous_epoch_stays_in_that_epoch() -> None:
    # Worker 1 was let go on by law 4, and has come to the tail of the next epoch, whose deal has the same number.
    where = at_end_of_shard("001")
    where.wait_state[0], where.finished[0] = end_of_shard_wait_state(0, 0, is_empty=False), [0, 1, 0]
    assert needs_reshard(0, 2, where) == Waiting(0, "worker 0 has not finished its part of the data")
    assert needs_reshard(0, 1, where) is False


def test_lost_batches_are_tracked_per_epoch() -> None:
    where = at_end_of_shard("001")
    where.finished[0] = [1, 0, 0]
    where.wait_state[0], where.wait_state[1] = (
        end_of_shard_wait_state(0, 2, is_empty=False),
        end_of_shard_wait_state(0, 5, is_empty=False),
    )
    where.sharding_ids, where.needs_reshard = [5, 2, 0, 0], [0, 1, 1, 1]
    assert needs_reshard(0, 1, where) is False
    where.finished[0] = [1, 1, 0]
    where.wait_state[1] = end_of_shard_wait_state(0, 2, is_empty=False)
    assert needs_reshard(0, 2, where) is True
    where.sharding_ids[0] = 6
    assert check_resharded_batches(1, where) is True  # as it is due
    where.needs_reshard[1] = 0
    assert check_resharded_batches(1, where) is False
    where.sharding_ids[1] = 3
    assert check_resharded_batches(1, where) is True


def test_epoch_is_settled_once_second_previous_is_finished() -> None:
    where = run_state("001", "000", loader0="021")
    assert [can_shard_epoch(0, number, where) for number in range(4)] == [True, True, False, False]
    where.finished[0] = [1, 2, 0]
    assert [can_shard_epoch(0, number, where) for number in range(4)] == [True, True, True, False]
    where.worker_state[0] = RESTARTING
    assert not can_shard_epoch(0, 3, where)
    where.worker_state[0] = EXITED
    assert can_shard_epoch(0, 3, where)


def test_end_of_shard_wait_ends_when_epoch_is_drained() -> None:
    where = at_end_of_shard("001")  # worker 0 may have joined since
    where.drained_epochs[0] = 1
    assert check_resharded_batches(1, where) is False


def test_resharding_waits_for_interrupted_worker_at_barrier() -> None:
    where = at_end_of_shard("001")
    where.finished[0] = [1, 0, 0]
    assert check_resharded_batches(1, where) is False
    where.needs_reshard[0] = 1
    assert check_resharded_batches(1, where) == Waiting(9, "worker 0 has left the pass, and may be about to step")
    where.wait_state[0] = AWAITS_FINAL_AVERAGE  # its last local steps are in the next step
    assert needs_reshard(0, 1, where) == Waiting(0, "worker 0 has left the pass, and may be about to step")
    where.wait_state[0] = 1
    assert check_resharded_batches(1, where) is True


def test_steps_exempt_end_of_shard_until_resharding() -> None:
    where = at_end_of_shard("001")
    assert find_contributors(3, [3, 2, 2], where, [1, 1, 1], [0, 0, 0]) == WaitDone((0,))
    where.sharding_ids[0] = 1
    assert find_contributors(3, [3, 2, 2], where, [1, 1, 1], [0, 0, 0]) == Waiting(1, "worker 1 has not pushed step 3")
    where.sharding_ids[0], where.drained_epochs[0] = 0, 1
    assert isinstance(find_contributors(3, [3, 2, 2], where, [1, 1, 1], [0, 0, 0]), Waiting)


def test_servers_wait_for_worker_with_new_sharding() -> None:
    where = at_end_of_shard("101")
    assert next_awaited_worker(where) == where.any_rank
    where.sharding_ids[0] = 1
    assert next_awaited_worker(where) == 1


def test_empty_shard_worker_continues_when_peer_evaluates() -> None:
    where = at_end_of_shard(empty=True)
    where.loader_evaluated[0] = 1
    assert check_resharded_batches(1, where) is False
    where.wait_state[1] -= GOT_NO_BATCH
    assert isinstance(check_resharded_batches(1, where), Waiting)


def test_resharding_includes_empty_shard_worker() -> None:
    where = at_end_of_shard("101", empty=True)
    where.needs_reshard[0] = 1
    assert check_resharded_batches(1, where) is True


def test_sharding_history_follows_from_exclusions() -> None:
    # Deals 4 to 6. Worker 3 was lost in the first after two batches, worker 0 in the second after one; worker 5 had
    # left the epoch by then.
    history = ShardingHistory(4, 6, (0, 1, 3, 5), {3: (4, 2), 5: (4, ALL_BATCHES), 0: (5, 1)})
    assert history.owners_in_sharding(4) == (0, 1, 3, 5)
    assert history.owners_in_sharding(5) == (0, 1)
    assert history.owners_in_sharding(6) == (1,)
    assert history.shard_assignment(1, 4) == ShardAssignment(1, 4)
    assert history.shard_assignment(1, 5) == ShardAssignment(1, 2, ((ALL_BATCHES, ALL_BATCHES, 2, ALL_BATCHES),))
    assert history.shard_assignment(1, 6) == ShardAssignment(
        0, 1, ((ALL_BATCHES, ALL_BATCHES, 2, ALL_BATCHES), (1, ALL_BATCHES))
    )
    assert [history.has_shard(worker) for worker in range(6)] == [False, True, False, False, False, False]
    assert history.shard_assignment(2, 6).shard_index == history.shard_assignment(3, 6).shard_index == -1


@given(st.integers(0, 1023), st.integers(0, 1 << 20), st.booleans())
def test_end_of_shard_position_encodes_loader_and_sharding(loader: int, sharding: int, empty: bool) -> None:
    where = run_state("0", "0")
    where.sharding_ids, where.needs_reshard, where.drained_epochs = [sharding] * 2048, [0] * 2048, [0] * 1024
    where.wait_state[0] = end_of_shard_wait_state(loader, sharding, is_empty=empty)
    assert loader_from_wait_state(where.wait_state[0]) == loader
    assert needs_reshard(loader, 1, where) is False
