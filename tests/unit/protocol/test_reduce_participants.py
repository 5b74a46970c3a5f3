"""Examples of who takes part in a sum; a worker is 0, and asks."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from paceline.protocol.reduce_participants import OtherSum, SumCall, members
from paceline.protocol.sync_steps import AWAY, CLOSING, LEFT, Waiting
from tests.support.list_board import Lists

HERE, THERE = 1, 2  # places in the script


@dataclass
class RunState(Lists):
    deaths: list[int] = field(default_factory=lambda: [0, 0])
    settled: list[int] = field(default_factory=lambda: [0, 0])
    leaving: list[int] = field(default_factory=lambda: [0, 0])
    given_up: list[int] = field(default_factory=lambda: [0, 0])
    coming: list[int] = field(default_factory=lambda: [0, 0])
    ended: list[int] = field(default_factory=lambda: [0, 0])


def asked(its: SumCall | None, run_state: RunState | None = None, since: int = 0, *, trains: bool = False) -> object:
    """What worker 0 finds in epoch 3 when worker 1 stands there."""
    mine = SumCall(HERE, 3, trains)
    found = members(mine, [mine, its], lambda worker: since * worker, run_state or RunState([0, 0], [0, 0]))
    return Waiting if isinstance(found, Waiting) else found


@pytest.mark.parametrize("trains", [False, True])
def test_a_sum_is_of_all_that_have_come_to_it(trains: bool) -> None:
    assert asked(SumCall(HERE, 3, trains), trains=trains) == (0, 1)
    assert asked(None, trains=trains) == Waiting
    assert asked(SumCall(HERE, 3, trains), RunState([0, AWAY], [0, 0]), trains=trains) == (0, 1)  # it has died there


def test_a_worker_that_has_died_is_waited_for_but_within_training() -> None:
    for run_state in (RunState([0, AWAY], [0, 0]), RunState([0, 0], [0, 0], deaths=[0, 1])):
        assert asked(None, run_state) == Waiting
        assert asked(None, run_state, trains=True) == (0,)


@pytest.mark.parametrize("parked", [1, CLOSING])
def test_who_has_no_batches_left_has_no_part_in_the_sums_of_training(parked: int) -> None:
    run_state = RunState([0, 0], [0, parked], {0: [2, 3]})
    assert asked(None, run_state, trains=True) == (0,)
    assert asked(None, run_state) == Waiting


def test_a_newcomer_takes_part_in_the_sums_of_training_from_the_next_epoch_on() -> None:
    assert asked(None, since=4, trains=True) == (0,)
    assert asked(None, since=3, trains=True) == Waiting
    assert asked(None, since=4) == Waiting


def test_who_is_in_an_earlier_epoch_goes_first() -> None:
    """Another has left the loop early."""
    assert asked(SumCall(THERE, 2, trains=True)) == Waiting
    assert asked(SumCall(THERE, 4, trains=False), trains=True) == (0,)


@pytest.mark.parametrize("trains", [False, True])
def test_who_stands_in_another_sum_cannot_come(trains: bool) -> None:
    assert asked(SumCall(THERE, 3, trains), trains=trains) == OtherSum(1)
    assert asked(SumCall(THERE, 3, not trains), trains=trains) == OtherSum(1)


def test_who_has_come_to_the_end_of_its_script_cannot_come() -> None:
    gone = [0, LEFT]
    assert asked(None, RunState(gone, [0, 0])) == OtherSum(1)
    assert asked(None, RunState(gone, [0, 0]), trains=True) == (0,)
    for excuse in ("leaving", "given_up", "coming"):
        assert asked(None, RunState(gone, [0, 0], **{excuse: [0, 1]})) == (0,)
    assert asked(None, RunState(gone, [0, 0], ended=[0, 2])) == (0,)  # Ctrl-C
