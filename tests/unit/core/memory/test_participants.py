"""The holder of the lock decides for all workers who is out of steps; tests/simulation kills it at any moment."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from paceline.core.memory.process_lock import InterProcessLock
from paceline.core.memory.run_state import RunState
from paceline.protocol.sync_steps import ALIVE, EXITED, RESTARTING
from paceline.system import segment


@pytest.fixture
def state_and_lock() -> Iterator[tuple[RunState, InterProcessLock]]:
    """A run state of three workers, with room for a fourth, and its lock."""
    fd = RunState.create(3, 0, capacity=(4, 0))
    run_state = RunState(segment.attach(fd))
    yield run_state, InterProcessLock(fd, run_state.journal)
    os.close(fd)


def enter_epoch_barrier(run_state: RunState, lock: InterProcessLock, worker: int) -> None:
    with lock:
        run_state.finished_epochs(0)[worker] += 1
        run_state.participant_tracker.enter_barrier(worker, 1)


def test_last_worker_at_epoch_barrier_readmits_all(state_and_lock: tuple[RunState, InterProcessLock]) -> None:
    run_state, lock = state_and_lock
    enter_epoch_barrier(run_state, lock, 0)
    enter_epoch_barrier(run_state, lock, 2)
    assert list(run_state.excluded) == [1, 0, 1, 1]
    enter_epoch_barrier(run_state, lock, 1)
    assert list(run_state.excluded) == [0, 0, 0, 1]


@pytest.mark.parametrize(("presence", "out"), [(EXITED, [0, 0, 1, 1]), (RESTARTING, [1, 1, 1, 1])])
def test_epoch_barrier_waits_for_restarting_but_not_exited_worker(
    state_and_lock: tuple[RunState, InterProcessLock], presence: int, out: list[int]
) -> None:
    run_state, lock = state_and_lock
    enter_epoch_barrier(run_state, lock, 0)
    enter_epoch_barrier(run_state, lock, 1)
    with lock:
        run_state.participant_tracker.set_worker_state(2, presence)
        assert list(run_state.excluded) == [1, 1, 0, 1]  # steps see no change that may still be undone
    assert list(run_state.excluded) == out


def test_rolled_back_change_excludes_no_worker(state_and_lock: tuple[RunState, InterProcessLock]) -> None:
    run_state, lock = state_and_lock
    run_state.participant_tracker.set_worker_state(2, EXITED)  # and the holder of the lock is killed
    with lock:
        assert (run_state.worker_state[2], run_state.excluded[2]) == (ALIVE, 0)


def test_steps_wait_for_dead_worker_only_while_held(state_and_lock: tuple[RunState, InterProcessLock]) -> None:
    run_state, lock = state_and_lock
    with lock:
        run_state.participant_tracker.set_worker_state(2, RESTARTING)
    with lock:
        run_state.participant_tracker.block_steps_on_worker(2)
        assert not run_state.excluded[2]
    assert run_state.excluded[2]


def test_participant_update_is_skipped_once_barrier_is_empty(state_and_lock: tuple[RunState, InterProcessLock]) -> None:
    run_state, lock = state_and_lock
    for worker in range(3):
        enter_epoch_barrier(run_state, lock, worker)
    for worker in range(3):
        assert run_state.exclusions_outdated[0]
        with lock:
            run_state.participant_tracker.leave_barrier(worker)
    assert not run_state.exclusions_outdated[0]


def test_exclusion_increments_exit_counter(state_and_lock: tuple[RunState, InterProcessLock]) -> None:
    run_state, lock = state_and_lock
    before = run_state.num_exclusions[0]
    enter_epoch_barrier(run_state, lock, 0)
    assert run_state.num_exclusions[0] > before
