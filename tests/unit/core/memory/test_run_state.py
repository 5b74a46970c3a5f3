"""The run state: cells apart from each other, sleepers that wake, and an abort that reaches everyone."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.core.memory.run_state import (
    AWAITS_SERVED_WORKER,
    COLLECTIVES_LOADER_ID,
    MAX_LOADERS,
    RunAbortedError,
    RunState,
)
from paceline.protocol.sync_steps import RESTARTING, WaitDone, Waiting, find_contributors, is_excluded
from paceline.system import segment
from tests.support.paths import ROOT

TIMEOUT_S = 30.0  # never taken: how long a test that hangs does so


def make_run_states(workers: int, servers: int, views: int = 1) -> list[RunState]:
    fd = RunState.create(workers, servers)
    boards = [RunState(segment.attach(fd)) for _ in range(views)]
    os.close(fd)
    return boards


def columns(run_state: RunState) -> list[Any]:
    """Every column of cells that is written through the run state."""
    some = (0, 1, MAX_LOADERS // 2, MAX_LOADERS - 1)
    epoch_stats = [run_state.epoch_loss_sums(loader, number, 0) for loader in some for number in (0, 1)]
    return [
        run_state.worker_state,
        run_state.wait_state,
        run_state.end_status,
        *map(run_state.finished_epochs, some),
        *epoch_stats,
    ]


@given(st.integers(1, 40), st.integers(0, 12))
def test_cells_do_not_overlap(workers: int, servers: int) -> None:
    run_state, other = make_run_states(workers, servers, views=2)
    for column in columns(run_state):
        for rank in range(len(column)):
            column[rank] = 0
    value = 0
    for column in columns(run_state):
        for rank in range(len(column)):
            value += 1
            column[rank] = value
    for member in range(workers + servers):
        run_state.notify(member)
    run_state.publish_collective_memory(3)
    found = [cell for column in columns(other) for cell in column]
    assert found == list(range(1, value + 1))
    assert other.num_published_collectives == 3
    assert not other.is_aborting
    assert not other.is_interrupted


def test_failed_worker_does_not_exempt_collective_waiters() -> None:
    """Worker 0 is through it, and has pushed; worker 1 has still to be woken; worker 2 dies before it comes there."""
    (run_state,) = make_run_states(3, 0)
    run_state.finished_epochs(COLLECTIVES_LOADER_ID)[0] = run_state.finished_epochs(COLLECTIVES_LOADER_ID)[1] = 1
    run_state.participant_tracker.enter_barrier(1, COLLECTIVES_LOADER_ID + 1)
    run_state.mark_dead(2, permanent=False)
    run_state.participant_tracker.set_worker_state(2, RESTARTING)
    run_state.journal.commit()
    assert find_contributors(1, [1, 0, 0], run_state, [0, 0, 0], [0] * 3) == WaitDone((0,))  # nobody is through it
    run_state.mark_dead(2, permanent=True)
    run_state.journal.commit()  # worker 0 takes the lock as it leaves the collective call
    assert find_contributors(1, [1, 0, 0], run_state, [0, 0, 0], [0] * 3) == Waiting(
        1, "worker 1 has not pushed step 1"
    )


def test_collective_waits_for_failed_worker_until_excluded() -> None:
    (run_state,) = make_run_states(2, 0)
    run_state.finished_epochs(COLLECTIVES_LOADER_ID)[1] = 1
    run_state.participant_tracker.enter_barrier(1, COLLECTIVES_LOADER_ID + 1)
    run_state.journal.commit()
    assert is_excluded(1, run_state)  # worker 0 has not come there
    run_state.mark_dead(1, permanent=True)
    run_state.journal.roll_back()  # as the worker does that takes the lock to bury it
    assert not is_excluded(1, run_state)


def test_proxy_waiting_for_remote_worker_awaits_no_local_member() -> None:
    boards = make_run_states(3, 0, views=3)
    for member, run_state in enumerate(boards):
        run_state.register_process(member)
    with boards[1].report_waiting(AWAITS_SERVED_WORKER):
        assert not any(boards[0].is_blocking_other_workers(member) for member in range(3))
        with boards[2].report_waiting():
            assert [boards[0].is_blocking_other_workers(member) for member in range(3)] == [True, True, False]
    assert not boards[0].is_blocking_other_workers(0)


@pytest.mark.parametrize(("workers", "servers"), [(1, 0), (2, 3), (256, 64)])
def test_new_run_state_is_empty_and_has_members(workers: int, servers: int) -> None:
    (run_state,) = make_run_states(workers, servers)
    assert (run_state.max_workers, run_state.max_servers, run_state.max_workers_and_servers) == (
        workers,
        servers,
        workers + servers,
    )
    assert not any(any(column) for column in columns(run_state))
    assert (run_state.is_aborting, run_state.is_interrupted, run_state.num_published_collectives) == (False, False, 0)


def test_writes_are_visible_to_all_views() -> None:
    one, other = make_run_states(3, 1, views=2)
    one.worker_state[2] = 1
    one.finished_epochs(7)[1] = 2**63
    one.epoch_loss_sums(3, 4, 1)[0] = -0.5
    one.set_interrupt()
    assert (other.worker_state[2], other.finished_epochs(7)[1], other.epoch_loss_sums(3, 2, 1)[0]) == (1, 2**63, -0.5)
    assert other.is_interrupted
    assert not other.is_aborting


def test_foreign_memory_is_rejected() -> None:
    fd = segment.create("test", 100_000)
    with pytest.raises(AssertionError, match="does not hold a run state"):
        RunState(segment.attach(fd))
    os.close(fd)


def test_wait_returns_ready_result_immediately() -> None:
    (run_state,) = make_run_states(1, 0)
    assert run_state.wait_until(lambda: "now") == "now"
    run_state.set_abort()
    # A step that is over is over, also in a run that is being stopped.
    assert run_state.wait_until(lambda: "now") == "now"


@pytest.fixture
def threads() -> Iterator[Callable[[Callable[[], Any]], threading.Thread]]:
    """Starts threads, and sees to it that they have ended when the test has."""
    started = []

    def start(body: Callable[[], Any]) -> threading.Thread:
        thread = threading.Thread(target=body, daemon=True)
        started.append(thread)
        thread.start()
        return thread

    yield start
    for thread in started:
        thread.join(TIMEOUT_S)
        assert not thread.is_alive(), "somebody sleeps on"


@pytest.mark.parametrize("spins", [0, 40])
def test_notify_loses_no_wakeups(threads: Any, spins: int) -> None:
    """Two members pass a number back and forth; a wake-up that is lost would show as a stall of half a second."""
    boards = make_run_states(2, 0, views=2)
    turns = 400
    for run_state in boards:
        run_state.usable_cores = spins  # with none nobody has one of its own

    def play(me: int) -> None:
        run_state = boards[me]
        for turn in range(me, turns, 2):
            run_state.wait_until(
                lambda turn=turn: Waiting(1 - me, "not my turn") if sum(run_state.worker_state) < turn else turn
            )
            run_state.worker_state[me] += 1
            run_state.notify(me)

    for me in (0, 1):
        threads(lambda me=me: play(me))
    boards[0].wait_until(lambda: Waiting(1, "the game goes on") if sum(boards[0].worker_state) < turns else True)


def test_notify_wakes_all_waiters(threads: Any) -> None:
    boards = make_run_states(8, 1, views=8)
    awake: list[int] = []

    def sleep(me: int) -> None:
        run_state = boards[me]
        run_state.wait_until(
            lambda: Waiting(8, "the server has not begun") if not run_state.finished_epochs(0)[0] else True
        )
        awake.append(me)
        run_state.worker_state[me] = 1
        run_state.notify(me)

    for me in range(1, 8):
        threads(lambda me=me: sleep(me))
    boards[0].finished_epochs(0)[0] = 1
    boards[0].notify(8)

    def all_awake() -> Waiting | bool:
        missing = [me for me in range(1, 8) if not boards[0].worker_state[me]]
        return Waiting(missing[0], "it sleeps") if missing else True

    assert boards[0].wait_until(all_awake)
    assert sorted(awake) == list(range(1, 8))


def test_waiter_follows_changing_member(threads: Any) -> None:
    """It waits on 1, then on 2, then on 3: each is named by the answer, and each rings for itself alone."""
    one, other = make_run_states(4, 0, views=2)
    order: list[int] = []

    def ask() -> Waiting | bool:
        for member in (1, 2, 3):
            if not one.worker_state[member]:
                return Waiting(member, "not yet")
        return True

    def ringer() -> None:
        for member in (1, 2, 3):
            order.append(member)
            other.worker_state[member] = 1
            other.notify(member)

    threads(ringer)
    assert one.wait_until(ask)
    assert order == [1, 2, 3]


def test_abort_wakes_all_waiters_with_wait_reason(threads: Any) -> None:
    boards = make_run_states(4, 1, views=6)
    reasons: dict[int, str] = {}
    asleep = threading.Barrier(6)

    def sleep(me: int) -> None:
        asleep.wait(TIMEOUT_S)
        try:
            boards[me].wait_until(lambda: Waiting((me + 1) % 5, f"{me} waits for good"))
        except RunAbortedError as aborted:
            reasons[me] = str(aborted)

    sleepers = [threads(lambda me=me: sleep(me)) for me in range(5)]
    asleep.wait(TIMEOUT_S)
    boards[5].set_abort()
    for thread in sleepers:
        thread.join(TIMEOUT_S)
    assert reasons == {me: f"{me} waits for good" for me in range(5)}


def test_abort_is_not_caught_as_exception() -> None:
    assert issubclass(RunAbortedError, BaseException)
    assert not issubclass(RunAbortedError, Exception)


def test_wait_propagates_predicate_error() -> None:
    (run_state,) = make_run_states(1, 0)

    def ask() -> Waiting:
        raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        run_state.wait_until(ask)


RESPONDER_SCRIPT = """
import sys
from paceline.protocol.sync_steps import Waiting
from paceline.system import segment
from paceline.core.memory.run_state import RunState
board = RunState(segment.attach(int(sys.argv[1])))
board.wait_until(lambda: Waiting(0, "not told") if not board.worker_state[0] else True)
board.worker_state[1] = 7
board.notify(1)
"""


def test_processes_wake_each_other() -> None:
    fd = RunState.create(2, 0)
    run_state = RunState(segment.attach(fd))
    root = str(ROOT)
    other = subprocess.Popen([sys.executable, "-c", RESPONDER_SCRIPT, str(fd)], pass_fds=(fd,), cwd=root)
    os.close(fd)
    run_state.worker_state[0] = 1
    run_state.notify(0)
    run_state.wait_until(
        lambda: True if run_state.worker_state[1] or other.poll() is not None else Waiting(1, "no answer")
    )
    assert run_state.worker_state[1] == 7
    assert other.wait(TIMEOUT_S) == 0
