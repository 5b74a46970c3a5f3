"""Claims about when a run on several machines restarts from a checkpoint, and where its processes then run."""

from __future__ import annotations

import pytest

from paceline.errors import NotBack, ServerLost, WorkersLost
from paceline.protocol.hosts.restart_policy import (
    RestartPolicy,
    choose_server_hosts,
    move_ranks_to_available_hosts,
    order_ranks_by_availability,
)


@pytest.mark.parametrize(
    ("lost", "has_stages", "applies"),
    [(ServerLost("s"), False, True), (NotBack("w"), False, False), (WorkersLost("w"), True, True)],
)
def test_restart_needs_lost_parameters_and_no_stop_by_user(lost: WorkersLost, has_stages: bool, applies: bool) -> None:
    policy = RestartPolicy(2, has_stages, None)
    assert policy.applies_to(lost) == applies
    lost.stopped_by = "Ctrl-C"
    assert not policy.applies_to(lost)


@pytest.mark.parametrize(
    ("steps", "num_allowed"),
    [([None, None, None], 2), ([5, 5, 5], 2), ([None, None, 5, 5, 9, 9, 9], 6), ([9, 5, 5], 2)],
)
def test_restarts_are_counted_since_newest_checkpoint(steps: list[int | None], num_allowed: int) -> None:
    policy, allowed = RestartPolicy(2, False, None), []
    for step in steps:
        policy = policy and policy.after_restart(step)
        allowed.append(policy is not None)
    assert allowed == [True] * num_allowed + [False]


def test_available_hosts_get_lowest_ranks_if_they_are_enough() -> None:
    assert order_ranks_by_availability([0, 1, 1, 2], {0, 2}, 2) == ([0, 2, 1, 1], 2)
    assert order_ranks_by_availability([0, 1, 1, 2], {0, 2}, 3) == ([0, 1, 1, 2], 4)


def test_servers_stay_off_worker_hosts_except_for_coordinator() -> None:
    assert choose_server_hosts(0, {0, 1, 2, 3}, {2, 3}, 2) == [0, 1]
    assert choose_server_hosts(0, {0, 2, 3}, {2, 3}, 2) == [0]
    assert choose_server_hosts(2, {1, 2, 3}, {2, 3}, 2) == [2, 1]
    assert choose_server_hosts(1, {1, 2, 3}, (), 2) == [1, 2]


@pytest.mark.parametrize(
    ("host_by_rank", "available", "coordinator", "expected"),
    [
        ([0, 0, 1, 1, 2, 2], [0, 2], 0, [0, 0, 0, 2, 2, 2]),
        ([0, 1, 1, 2], [1, 2], 1, [1, 1, 1, 2]),  # rank 0 goes with the coordinator
        ([1, 2], [0, 2], 0, [2, 2]),  # a host that only coordinates gets no rank
        ([1, 2], [0], 0, [1, 2]),
    ],
)
def test_only_ranks_of_lost_hosts_move(
    host_by_rank: list[int], available: list[int], coordinator: int, expected: list[int]
) -> None:
    assert move_ranks_to_available_hosts(host_by_rank, available, coordinator) == expected
