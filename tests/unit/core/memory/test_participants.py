"""The holder of the lock decides for all workers who is out of steps; tests/simulation kills it at any moment."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from paceline.core.memory.lock import Lock
from paceline.core.memory.run_state import RunState
from paceline.protocol.sync_steps import AWAY, LEFT, PRESENT
from paceline.system import segment


@pytest.fixture
def shared() -> Iterator[tuple[RunState, Lock]]:
    """A board of three workers, with room for a fourth, and its lock."""
    fd = RunState.create(3, 0, places=(4, 0))
    run_state = RunState(segment.attach(fd))
    yield run_state, Lock(fd, run_state.journal)
    os.close(fd)


def park_at_end(run_state: RunState, lock: Lock, worker: int) -> None:
    with lock:
        run_state.passes(0)[worker] += 1
        run_state.roll.enter_barrier(worker, 1)


def test_the_last_worker_to_finish_an_epoch_lets_all_others_in(shared: tuple[RunState, Lock]) -> None:
    run_state, lock = shared
    park_at_end(run_state, lock, 0)
    park_at_end(run_state, lock, 2)
    assert list(run_state.out) == [1, 0, 1, 1]
    park_at_end(run_state, lock, 1)
    assert list(run_state.out) == [0, 0, 0, 1]


@pytest.mark.parametrize(("presence", "out"), [(LEFT, [0, 0, 1, 1]), (AWAY, [1, 1, 1, 1])])
def test_the_end_of_an_epoch_waits_for_a_replacement_but_not_for_a_worker_that_has_left(
    shared: tuple[RunState, Lock], presence: int, out: list[int]
) -> None:
    run_state, lock = shared
    park_at_end(run_state, lock, 0)
    park_at_end(run_state, lock, 1)
    with lock:
        run_state.roll.set_worker_state(2, presence)
        assert list(run_state.out) == [1, 1, 0, 1]  # steps see no change that may still be undone
    assert list(run_state.out) == out


def test_a_change_that_is_undone_lets_no_worker_out(shared: tuple[RunState, Lock]) -> None:
    run_state, lock = shared
    run_state.roll.set_worker_state(2, LEFT)  # and the holder of the lock is killed
    with lock:
        assert (run_state.gone[2], run_state.out[2]) == (PRESENT, 0)


def test_steps_wait_for_a_dead_worker_only_while_they_are_held(shared: tuple[RunState, Lock]) -> None:
    run_state, lock = shared
    with lock:
        run_state.roll.set_worker_state(2, AWAY)
    with lock:
        run_state.roll.hold_steps_for(2)
        assert not run_state.out[2]
    assert run_state.out[2]


def test_the_roll_is_skipped_once_no_worker_is_parked(shared: tuple[RunState, Lock]) -> None:
    run_state, lock = shared
    for worker in range(3):
        park_at_end(run_state, lock, worker)
    for worker in range(3):
        assert run_state.roll_is_due[0]
        with lock:
            run_state.roll.unpark(worker)
    assert not run_state.roll_is_due[0]


def test_a_reader_can_tell_that_a_worker_has_gone_out(shared: tuple[RunState, Lock]) -> None:
    run_state, lock = shared
    before = run_state.exits[0]
    park_at_end(run_state, lock, 0)
    assert run_state.exits[0] > before
