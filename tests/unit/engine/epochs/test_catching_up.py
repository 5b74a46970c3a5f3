"""Claims about which passes a new worker replays, and in which it joins the others (engine/epochs/catching_up.py)."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.config import Job
from paceline.engine.epochs.catching_up import CatchingUp
from paceline.engine.process.context import Context
from paceline.memory import segment
from paceline.memory.board import Board
from paceline.memory.channel import Channel
from paceline.memory.lock import Lock

TRAIN, EVALUATE = 0, 1
NEWCOMER = 1


@pytest.fixture
def context() -> Iterator[Context]:
    fd = Board.create(2, 0)
    board = Board(segment.attach(fd))
    mine, its = Channel.pair()
    yield Context(Job("script.py", workers=2), "worker", NEWCOMER, Path(), mine, board, Lock(fd, board.journal))
    mine.close()
    its.close()
    os.close(fd)


def has_finished(board: Board, loader: int, passes: int, *, trained: bool) -> None:
    """Notes these passes for both the worker that died and the other one."""
    for worker in range(2):
        board.passes(loader)[worker] = passes
        board.look(loader, passes, worker)[2] = trained
    board.trained[loader] = trained


def catch_up(one: CatchingUp, loader: int) -> None:
    one.begin_replay(loader, True)
    one.end_replay(loader)


@pytest.mark.parametrize("is_read_by_others", [False, True])
def test_a_new_worker_joins_in_the_training_pass_despite_evaluations_within_it(
    context: Context, is_read_by_others: bool
) -> None:
    """There were three evaluations within the second pass. The dead worker had nothing to read in them, and died at the
    end of the third."""
    board = context.board
    has_finished(board, TRAIN, 1, trained=True)
    board.passes(EVALUATE)[NEWCOMER] = 3
    board.evaluated[EVALUATE] = is_read_by_others
    one = CatchingUp(context, [], is_newcomer=True)
    assert one.is_behind
    assert one.count_behind(TRAIN)
    one.begin_replay(TRAIN, True)
    assert one.count_behind(EVALUATE)  # its script evaluates within the ghost of the first pass
    catch_up(one, EVALUATE)
    one.end_replay(TRAIN)
    assert not one.count_behind(TRAIN)


def test_a_new_worker_does_not_join_at_an_evaluation_before_it_has_replayed_all_training_passes(
    context: Context,
) -> None:
    board = context.board
    has_finished(board, TRAIN, 2, trained=True)
    for evaluated in (1, 0):  # or nobody has, since scripts evaluate at other times than it did
        board.evaluated[EVALUATE] = evaluated
        one = CatchingUp(context, [], is_newcomer=True)
        catch_up(one, TRAIN)
        assert one.count_behind(EVALUATE)
        catch_up(one, EVALUATE)
        assert one.count_behind(TRAIN)
        catch_up(one, TRAIN)
        assert not one.count_behind(EVALUATE)


def test_a_new_worker_replays_passes_that_may_be_training(context: Context) -> None:
    """The first pass was empty for all workers. The dead worker had begun the next one, in which no worker has stepped
    yet."""
    has_finished(context.board, TRAIN, 1, trained=False)
    one = CatchingUp(context, [], is_newcomer=True)
    assert one.count_behind(TRAIN)
    catch_up(one, TRAIN)
    assert not one.count_behind(TRAIN)


def test_a_new_worker_need_not_replay_evaluations(context: Context) -> None:
    context.board.passes(EVALUATE)[NEWCOMER] = 2
    one = CatchingUp(context, [], is_newcomer=True)
    assert one.is_behind
    context.board.evaluated[EVALUATE] = 1
    assert not one.is_behind


def test_a_worker_that_has_joined_replays_nothing(context: Context) -> None:
    context.board.passes(EVALUATE)[NEWCOMER] = 2
    one = CatchingUp(context, [], is_newcomer=True)
    one.joined = True
    assert not one.is_behind
