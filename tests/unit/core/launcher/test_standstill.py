"""If all workers wait for each other, the run ends with an error that says where each of them waits."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator

import pytest

from paceline.core.launcher.watchdog import DeadlockCheck
from paceline.core.memory.lock import Lock
from paceline.core.memory.run_state import AWAITS_ITS_WORKER, AWAITS_OTHERS, COLLECTIVES, RunState
from paceline.protocol import messages
from paceline.protocol.sync_steps import AWAY, LEFT
from paceline.system import segment

WORKERS = [("worker", 0), ("worker", 1)]


@pytest.fixture
def run_state() -> Iterator[RunState]:
    """Returns the board of two workers that wait."""
    fd = RunState.create(2, 1)
    run_state = RunState(segment.attach(fd))
    run_state.asleep[0] = run_state.asleep[1] = AWAITS_OTHERS
    yield run_state
    os.close(fd)


def watched(run_state: RunState, until_s: float = 9.0, alive: list[tuple[str, int]] = WORKERS) -> tuple[str, int]:
    """Returns the error in the end, or "", and how often the workers were asked where they are."""
    now_s, before = 100.0, run_state.alarms
    with tempfile.TemporaryFile() as file:
        standstill = DeadlockCheck(run_state, Lock(file.fileno()))
    standstill.record(0, messages.BlockedAt("run.sum at train.py:8"))
    standstill.record(1, messages.Wrap(3, "barrier", b"", 1, "a barrier", place="run.barrier at train.py:9"))
    while now_s < 100.0 + until_s:
        now_s += 0.25
        if (failure := standstill.find_deadlock(alive, now_s)) is not None:
            return failure.what, run_state.alarms - before
    return "", run_state.alarms - before


def test_if_all_workers_wait_the_error_says_where(run_state: RunState) -> None:
    said, asked = watched(run_state)
    assert said.endswith("worker 0: run.sum at train.py:8; worker 1: run.barrier at train.py:9")
    assert asked == 1


def test_waiting_for_a_worker_whose_script_has_ended_is_an_error(run_state: RunState) -> None:
    run_state.gone[1] = LEFT
    said, _ = watched(run_state, alive=WORKERS[:1])
    assert said.endswith("worker 0: run.sum at train.py:8; worker 1: its script has ended")


def test_waiting_for_a_worker_that_computes_or_is_being_replaced_is_no_error(run_state: RunState) -> None:
    for awake in (0, AWAITS_ITS_WORKER):
        run_state.asleep[1] = awake
        assert watched(run_state) == ("", 0)
    run_state.asleep[1], run_state.gone[1] = AWAITS_OTHERS, AWAY
    assert watched(run_state, alive=WORKERS[:1]) == ("", 0)


def test_waiting_for_the_launcher_is_no_error(run_state: RunState) -> None:
    """All workers have come to the same wrap."""
    run_state.parked[0] = run_state.parked[1] = COLLECTIVES + 1
    assert watched(run_state) == ("", 0)


def test_waiting_for_a_server_that_steps_is_no_error(run_state: RunState) -> None:
    assert watched(run_state, alive=[*WORKERS, ("server", 0)]) == ("", 0)
    run_state.asleep[2] = AWAITS_OTHERS
    assert watched(run_state, alive=[*WORKERS, ("server", 0)])[0]


def test_a_remote_server_that_works_is_waited_for(run_state: RunState) -> None:
    alive = [*WORKERS, ("server", 0)]
    run_state.asleep[run_state.workers] = AWAITS_ITS_WORKER
    assert watched(run_state, alive=alive) == ("", 0)
    run_state.asleep[run_state.workers] = AWAITS_OTHERS
    assert watched(run_state, alive=alive)[0]
