"""Examples of who takes part in a sum; a worker is 0, and asks."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from paceline.protocol.reduce_participants import ReduceCall, ReduceMismatch, find_participants
from paceline.protocol.sync_steps import AWAITS_FINAL_AVERAGE, EXITED, RESTARTING, Waiting
from tests.support.list_run_state import ListRunState

HERE, THERE = 1, 2  # places in the script


@dataclass
class RunState(ListRunState):
    num_deaths: list[int] = field(default_factory=lambda: [0, 0])
    reconciled_deaths: list[int] = field(default_factory=lambda: [0, 0])
    leaving: list[int] = field(default_factory=lambda: [0, 0])
    permanently_lost: list[int] = field(default_factory=lambda: [0, 0])
    joining: list[int] = field(default_factory=lambda: [0, 0])
    end_status: list[int] = field(default_factory=lambda: [0, 0])


def participants_for(
    peer_call: ReduceCall | None, run_state: RunState | None = None, since: int = 0, *, trains: bool = False
) -> object:
    """What worker 0 finds in epoch 3 when worker 1 stands there."""
    local_call = ReduceCall(HERE, 3, trains)
    found = find_participants(
        local_call, [local_call, peer_call], lambda worker: since * worker, run_state or RunState([0, 0], [0, 0])
    )
    return Waiting if isinstance(found, Waiting) else found


@pytest.mark.parametrize("trains", [False, True])
def test_sum_includes_all_arrived_workers(trains: bool) -> None:
    assert participants_for(ReduceCall(HERE, 3, trains), trains=trains) == (0, 1)
    assert participants_for(None, trains=trains) == Waiting
    # It has died there.
    assert participants_for(ReduceCall(HERE, 3, trains), RunState([0, RESTARTING], [0, 0]), trains=trains) == (0, 1)


def test_dead_worker_is_awaited_except_during_training() -> None:
    for run_state in (RunState([0, RESTARTING], [0, 0]), RunState([0, 0], [0, 0], num_deaths=[0, 1])):
        assert participants_for(None, run_state) == Waiting
        assert participants_for(None, run_state, trains=True) == (0,)


@pytest.mark.parametrize("parked", [1, AWAITS_FINAL_AVERAGE])
def test_worker_without_batches_skips_training_sums(parked: int) -> None:
    run_state = RunState([0, 0], [0, parked], {0: [2, 3]})
    assert participants_for(None, run_state, trains=True) == (0,)
    assert participants_for(None, run_state) == Waiting


def test_joining_worker_enters_training_sums_next_epoch() -> None:
    assert participants_for(None, since=4, trains=True) == (0,)
    assert participants_for(None, since=3, trains=True) == Waiting
    assert participants_for(None, since=4) == Waiting


def test_worker_in_earlier_epoch_has_priority() -> None:
    """Another has left the loop early."""
    assert participants_for(ReduceCall(THERE, 2, is_training=True)) == Waiting
    assert participants_for(ReduceCall(THERE, 4, is_training=False), trains=True) == (0,)


@pytest.mark.parametrize("trains", [False, True])
def test_worker_in_other_sum_cannot_arrive(trains: bool) -> None:
    assert participants_for(ReduceCall(THERE, 3, trains), trains=trains) == ReduceMismatch(1)
    assert participants_for(ReduceCall(THERE, 3, not trains), trains=trains) == ReduceMismatch(1)


def test_worker_at_script_end_cannot_arrive() -> None:
    gone = [0, EXITED]
    assert participants_for(None, RunState(gone, [0, 0])) == ReduceMismatch(1)
    assert participants_for(None, RunState(gone, [0, 0]), trains=True) == (0,)
    for excuse in ("leaving", "permanently_lost", "joining"):
        assert participants_for(None, RunState(gone, [0, 0], **{excuse: [0, 1]})) == (0,)
    assert participants_for(None, RunState(gone, [0, 0], end_status=[0, 2])) == (0,)  # Ctrl-C
