"""Which workers share a pass is decided once, even if some are a pass ahead by law 4."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.config import Job
from paceline.core.epochs.epoch_sharding import EpochSharding
from paceline.core.memory.channel import Channel
from paceline.core.memory.lock import Lock
from paceline.core.memory.run_state import RunState
from paceline.core.process.context import Context
from paceline.protocol.sharding import ShardAssignment
from paceline.system import segment

WORKERS = 3


@pytest.fixture
def host() -> Iterator[tuple[RunState, list[EpochSharding]]]:
    """Returns a board, and the deals of each worker of a job."""
    run_state_fd = RunState.create(WORKERS, 0)
    job = Job("test", WORKERS, assign="round_robin")
    mine, its = Channel.pair()
    contexts = []
    for rank in range(WORKERS):
        run_state = RunState(segment.attach(run_state_fd))
        contexts.append(Context(job, "worker", rank, Path(), its, run_state, Lock(run_state_fd, run_state.journal)))
    yield contexts[0].run_state, [EpochSharding(context, ()) for context in contexts]
    mine.close()
    its.close()
    os.close(run_state_fd)


def test_a_pass_keeps_the_division_that_its_first_worker_decided(host: tuple[RunState, list[EpochSharding]]) -> None:
    """Worker 2 had nothing to read in a pass, and may begin the next one. Then worker 1 is given up."""
    run_state, shardings = host
    shardings[2].settle(0, 0, trains=True)
    run_state.passes(0)[2] = 1
    shardings[2].settle(0, 1, trains=True)
    run_state.mark_dead(1, for_good=True)
    shardings[0].settle(0, 0, trains=True)
    assert shardings[0].current_sharding(0) == ShardAssignment(0, 3)  # as worker 2 had settled it
    run_state.passes(0)[0] = 1
    shardings[0].settle(0, 1, trains=True)
    assert (shardings[0].current_sharding(0), shardings[2].current_sharding(0)) == (
        ShardAssignment(0, 3),
        ShardAssignment(2, 3),
    )


def test_a_lost_part_is_dealt_again_only_in_its_own_pass(host: tuple[RunState, list[EpochSharding]]) -> None:
    run_state, shardings = host
    for number in (0, 1):
        shardings[2].settle(0, number, trains=True)
    with shardings[0]._lock:
        run_state.shares.lose(0, 0)
        run_state.shares.take_out(0, 0, 1, 5)
        run_state.shares.reshard(0, 0)
    before, ahead = run_state.shares.dealt(0, 0), run_state.shares.dealt(0, 1)
    assert before is not None
    assert ahead is not None
    assert (before.newest, dict(before.outs)) == (1, {1: (0, 5)})
    assert (ahead.newest, dict(ahead.outs)) == (0, {})
    assert run_state.shares.passes() == [(0, 0), (0, 1)]


def test_a_worker_two_passes_ahead_takes_its_part_as_in_an_evaluation(
    host: tuple[RunState, list[EpochSharding]],
) -> None:
    run_state, shardings = host
    for number in range(3):
        run_state.passes(0)[2] = number
        assert shardings[2].settle(0, number, trains=True)
    assert shardings[2].current_sharding(0) == ShardAssignment(2, 3)
    assert shardings[2].number(0) is None
    assert run_state.shares.dealt(0, 2) is None
    run_state.mark_dead(1, for_good=True)
    shardings[0].settle(0, 0, trains=True)
    assert shardings[0].current_sharding(0) == ShardAssignment(0, 3)
    for worker in range(WORKERS):
        run_state.passes(0)[worker] = 2
    shardings[0].settle(0, 2, trains=True)
    assert shardings[0].current_sharding(0) == ShardAssignment(0, 2)  # of workers 0 and 2
