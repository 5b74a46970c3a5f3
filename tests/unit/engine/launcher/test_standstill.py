"""If all workers wait for each other, the run ends with an error that says where each of them waits."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator

import pytest

from paceline.engine.launcher.watch import DeadlockCheck
from paceline.memory import segment
from paceline.memory.board import AWAITS_ITS_WORKER, AWAITS_OTHERS, COLLECTIVES, Board
from paceline.memory.lock import Lock
from paceline.protocol import messages
from paceline.protocol.rounds import AWAY, LEFT

WORKERS = [("worker", 0), ("worker", 1)]


@pytest.fixture
def board() -> Iterator[Board]:
    """Returns the board of two workers that wait."""
    fd = Board.create(2, 1)
    board = Board(segment.attach(fd))
    board.asleep[0] = board.asleep[1] = AWAITS_OTHERS
    yield board
    os.close(fd)


def watched(board: Board, until_s: float = 9.0, alive: list[tuple[str, int]] = WORKERS) -> tuple[str, int]:
    """Returns the error in the end, or "", and how often the workers were asked where they are."""
    now_s, before = 100.0, board.alarms
    with tempfile.TemporaryFile() as file:
        standstill = DeadlockCheck(board, Lock(file.fileno()))
    standstill.record(0, messages.Stands("run.sum at train.py:8"))
    standstill.record(1, messages.Wrap(3, "barrier", b"", 1, "a barrier", place="run.barrier at train.py:9"))
    while now_s < 100.0 + until_s:
        now_s += 0.25
        if (failure := standstill.find_deadlock(alive, now_s)) is not None:
            return failure.what, board.alarms - before
    return "", board.alarms - before


def test_if_all_workers_wait_the_error_says_where(board: Board) -> None:
    said, asked = watched(board)
    assert said.endswith("worker 0: run.sum at train.py:8; worker 1: run.barrier at train.py:9")
    assert asked == 1


def test_waiting_for_a_worker_whose_script_has_ended_is_an_error(board: Board) -> None:
    board.gone[1] = LEFT
    said, _ = watched(board, alive=WORKERS[:1])
    assert said.endswith("worker 0: run.sum at train.py:8; worker 1: its script has ended")


def test_waiting_for_a_worker_that_computes_or_is_being_replaced_is_no_error(board: Board) -> None:
    for awake in (0, AWAITS_ITS_WORKER):
        board.asleep[1] = awake
        assert watched(board) == ("", 0)
    board.asleep[1], board.gone[1] = AWAITS_OTHERS, AWAY
    assert watched(board, alive=WORKERS[:1]) == ("", 0)


def test_waiting_for_the_launcher_is_no_error(board: Board) -> None:
    """All workers have come to the same wrap."""
    board.parked[0] = board.parked[1] = COLLECTIVES + 1
    assert watched(board) == ("", 0)


def test_waiting_for_a_server_that_steps_is_no_error(board: Board) -> None:
    assert watched(board, alive=[*WORKERS, ("server", 0)]) == ("", 0)
    board.asleep[2] = AWAITS_OTHERS
    assert watched(board, alive=[*WORKERS, ("server", 0)])[0]


def test_a_remote_server_that_works_is_waited_for(board: Board) -> None:
    alive = [*WORKERS, ("server", 0)]
    board.asleep[board.workers] = AWAITS_ITS_WORKER
    assert watched(board, alive=alive) == ("", 0)
    board.asleep[board.workers] = AWAITS_OTHERS
    assert watched(board, alive=alive)[0]
