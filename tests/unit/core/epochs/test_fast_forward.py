"""Claims about which passes a new worker replays, and in which it joins the others (core/epochs/fast_forward.py)."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline.config import Job
from paceline.core.epochs.fast_forward import FastForward
from paceline.core.memory.channel import Channel
from paceline.core.memory.lock import Lock
from paceline.core.memory.run_state import RunState
from paceline.core.process.context import Context
from paceline.system import segment

TRAIN, EVALUATE = 0, 1
JOINER = 1


@pytest.fixture
def context() -> Iterator[Context]:
    fd = RunState.create(2, 0)
    run_state = RunState(segment.attach(fd))
    mine, its = Channel.pair()
    yield Context(Job("script.py", workers=2), "worker", JOINER, Path(), mine, run_state, Lock(fd, run_state.journal))
    mine.close()
    its.close()
    os.close(fd)


def has_finished(run_state: RunState, loader: int, passes: int, *, trained: bool) -> None:
    """Notes these passes for both the worker that died and the other one."""
    for worker in range(2):
        run_state.passes(loader)[worker] = passes
        run_state.epoch_stats(loader, passes, worker)[2] = trained
    run_state.trained[loader] = trained


def catch_up(one: FastForward, loader: int) -> None:
    one.begin_replay(loader, True)
    one.end_replay(loader)


@pytest.mark.parametrize("is_read_by_others", [False, True])
def test_a_new_worker_joins_in_the_training_pass_despite_evaluations_within_it(
    context: Context, is_read_by_others: bool
) -> None:
    """There were three evaluations within the second pass. The dead worker had nothing to read in them, and died at the
    end of the third."""
    run_state = context.run_state
    has_finished(run_state, TRAIN, 1, trained=True)
    run_state.passes(EVALUATE)[JOINER] = 3
    run_state.evaluated[EVALUATE] = is_read_by_others
    one = FastForward(context, [], is_joiner=True)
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
    run_state = context.run_state
    has_finished(run_state, TRAIN, 2, trained=True)
    for evaluated in (1, 0):  # or nobody has, since scripts evaluate at other times than it did
        run_state.evaluated[EVALUATE] = evaluated
        one = FastForward(context, [], is_joiner=True)
        catch_up(one, TRAIN)
        assert one.count_behind(EVALUATE)
        catch_up(one, EVALUATE)
        assert one.count_behind(TRAIN)
        catch_up(one, TRAIN)
        assert not one.count_behind(EVALUATE)


def test_a_new_worker_replays_passes_that_may_be_training(context: Context) -> None:
    """The first pass was empty for all workers. The dead worker had begun the next one, in which no worker has stepped
    yet."""
    has_finished(context.run_state, TRAIN, 1, trained=False)
    one = FastForward(context, [], is_joiner=True)
    assert one.count_behind(TRAIN)
    catch_up(one, TRAIN)
    assert not one.count_behind(TRAIN)


def test_a_new_worker_need_not_replay_evaluations(context: Context) -> None:
    context.run_state.passes(EVALUATE)[JOINER] = 2
    one = FastForward(context, [], is_joiner=True)
    assert one.is_behind
    context.run_state.evaluated[EVALUATE] = 1
    assert not one.is_behind


def test_a_worker_that_has_joined_replays_nothing(context: Context) -> None:
    context.run_state.passes(EVALUATE)[JOINER] = 2
    one = FastForward(context, [], is_joiner=True)
    one.joined = True
    assert not one.is_behind
