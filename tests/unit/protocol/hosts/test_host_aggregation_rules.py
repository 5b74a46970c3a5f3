"""Claims about the push of a host's workers as one, in protocol/hosts/host_aggregation_rules.py."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from paceline.protocol.hosts.host_aggregation_rules import (
    STATUS_OPTED_OUT,
    check_can_aggregate,
    check_transfer_finished,
    dead_worker_last_norm_request,
    encode_version_arrived,
    encode_version_in_transit,
    has_gradient_for_step,
    has_param_version,
    is_group_intact,
    is_in_pushed_average,
    is_waiting_for_rank,
    last_pushed_step,
    parameter_version,
    ready_to_aggregate_status,
    unaggregated_status,
)
from paceline.protocol.sync_steps import NEVER_STEP, NORM_IDS_PER_STEP, Waiting
from tests.support.list_run_state import run_state

MEMBERS, ROUND = (2, 3), 7
NOBODY = [0, 0, 0, 0]


@dataclass
class OptimizerWords:
    """Of an exchange, by worker; the step before is over."""

    last_pushed_step: list[int]
    last_norm_request: list[int]
    last_norm_response: list[int]
    first_step: list[int]
    ready_for_aggregation: list[int]


@dataclass
class SlotHeader:
    """Of a slot: the step it is of, and where its gradient lies."""

    number: int = 0
    place: int | None = None

    def aggregator_rank(self, step: int) -> int | None:
        return self.place if step == self.number else None


def aggregation_decision(
    third: int, fourth: int, *, parked: str = "0000", gone: str = "0000", deaths: list[int] = NOBODY
) -> object:
    answer = check_can_aggregate(ROUND, MEMBERS, [0, 0, third, fourth], deaths, run_state(gone, parked, loader0="0001"))
    return answer.awaited_rank if isinstance(answer, Waiting) else answer


def test_host_aggregates_when_all_workers_are_ready() -> None:
    assert aggregation_decision(ready_to_aggregate_status(ROUND), ready_to_aggregate_status(ROUND)) is True
    assert aggregation_decision(ready_to_aggregate_status(ROUND), ready_to_aggregate_status(ROUND - 1)) == 3
    assert aggregation_decision(0, ready_to_aggregate_status(ROUND)) == 2


@pytest.mark.parametrize("other", [unaggregated_status(ROUND), STATUS_OPTED_OUT])
def test_no_aggregation_if_worker_pushes_alone_or_exited(other: int) -> None:
    assert aggregation_decision(ready_to_aggregate_status(ROUND), other) is False
    assert aggregation_decision(0, other) is False  # nor is the rest waited for


def test_no_aggregation_if_worker_at_barrier_or_ever_died() -> None:
    assert aggregation_decision(ready_to_aggregate_status(ROUND), 0, parked="0001") is False
    assert aggregation_decision(ready_to_aggregate_status(ROUND), 0, gone="0001") is False
    assert (
        aggregation_decision(ready_to_aggregate_status(ROUND), ready_to_aggregate_status(ROUND), deaths=[0, 0, 0, 1])
        is False
    )
    # That is another host's.
    assert (
        aggregation_decision(ready_to_aggregate_status(ROUND), ready_to_aggregate_status(ROUND), deaths=[1, 0, 0, 0])
        is True
    )
    assert not is_group_intact(MEMBERS, NOBODY, [0, 0, 1, 0])
    assert not is_group_intact(MEMBERS, [0, 0, 0, STATUS_OPTED_OUT], NOBODY)
    assert is_group_intact(
        MEMBERS, [STATUS_OPTED_OUT, 0, ready_to_aggregate_status(3), unaggregated_status(4)], [1, 1, 0, 0]
    )


def test_local_root_push_counts_for_all_host_workers() -> None:
    before, after = [ROUND, ROUND, ROUND - 1, ROUND - 1], [ROUND, ROUND, ROUND, ROUND - 1]
    slots = [SlotHeader(ROUND), SlotHeader(ROUND), SlotHeader(ROUND, 2), SlotHeader(ROUND, 2)]
    offered = [0, 0, ready_to_aggregate_status(ROUND), ready_to_aggregate_status(ROUND)]
    assert not is_in_pushed_average(3, ROUND, before, slots)
    assert is_in_pushed_average(3, ROUND, after, slots)
    assert [last_pushed_step(3, offered, pushed, slots) for pushed in (before, after)] == [ROUND - 1, ROUND]
    assert last_pushed_step(0, offered, after, slots) == ROUND


def test_local_root_death_before_push_is_no_push() -> None:
    # The next process in its place has pushed the step, with a gradient of its own.
    slots = [SlotHeader(ROUND), SlotHeader(ROUND), SlotHeader(ROUND, None), SlotHeader(ROUND, 2)]
    assert not is_in_pushed_average(3, ROUND, [ROUND, ROUND, ROUND, 0], slots)
    # Nor is an offer that was taken back, or one of a step before.
    slots[2] = SlotHeader(ROUND, 2)
    assert (
        last_pushed_step(3, [0, 0, 0, unaggregated_status(ROUND)], [ROUND, ROUND, ROUND, ROUND - 1], slots) == ROUND - 1
    )
    assert last_pushed_step(3, [0, 0, 0, STATUS_OPTED_OUT], [ROUND, ROUND, ROUND, ROUND - 1], slots) == ROUND - 1
    assert (
        last_pushed_step(3, [0, 0, 0, ready_to_aggregate_status(ROUND - 2)], [ROUND, ROUND, ROUND, ROUND - 1], slots)
        == ROUND - 1
    )


def test_norms_are_ordered_before_push_of_same_step() -> None:
    first, second = ROUND * NORM_IDS_PER_STEP + 1, ROUND * NORM_IDS_PER_STEP + 2
    words = [
        ready_to_aggregate_status(ROUND - 1),
        ready_to_aggregate_status(ROUND, first),
        ready_to_aggregate_status(ROUND, second),
        ready_to_aggregate_status(ROUND),
        ready_to_aggregate_status(ROUND + 1, first + NORM_IDS_PER_STEP),
    ]
    assert words == sorted(set(words))
    own = [0, 0, ready_to_aggregate_status(ROUND, first), ready_to_aggregate_status(ROUND, second)]
    answer = check_can_aggregate(ROUND, MEMBERS, own, NOBODY, run_state("0000", "0000", loader0="0001"), first)
    assert isinstance(answer, Waiting)
    assert answer.awaited_rank == 3
    own[3] = ready_to_aggregate_status(ROUND, first)
    assert check_can_aggregate(ROUND, MEMBERS, own, NOBODY, run_state("0000", "0000", loader0="0001"), first) is True
    own[2] = unaggregated_status(ROUND, first)
    assert check_can_aggregate(ROUND, MEMBERS, own, NOBODY, run_state("0000", "0000", loader0="0001"), first) is False
    assert [
        has_gradient_for_step(ROUND, 3, [0, 0, 0, word])
        for word in (own[3], ready_to_aggregate_status(ROUND), unaggregated_status(ROUND))
    ] == [False, True, True]


def test_aggregated_norm_request_is_no_push() -> None:
    norm = ROUND * NORM_IDS_PER_STEP + 1
    slots = [SlotHeader(ROUND), SlotHeader(ROUND), SlotHeader(ROUND, 2), SlotHeader(ROUND, 2)]
    asked = [0, 0, norm, 0]
    assert is_in_pushed_average(3, ROUND, asked, slots, norm)
    assert not is_in_pushed_average(3, ROUND, asked, slots, norm + 1)
    assert last_pushed_step(3, [0, 0, 0, ready_to_aggregate_status(ROUND, norm)], [ROUND - 1] * 4, slots) == ROUND - 1


def test_aggregated_norm_request_counts_for_all_host_workers() -> None:
    """Also by worker 3, which dies before it says so itself."""
    norm, before = ROUND * NORM_IDS_PER_STEP + 1, (ROUND - 1) * NORM_IDS_PER_STEP + 1
    slots = [SlotHeader(ROUND), SlotHeader(ROUND), SlotHeader(ROUND, 2), SlotHeader(ROUND, 2)]
    asked = [0, 0, norm, before]
    assert dead_worker_last_norm_request(3, [0, 0, 0, ready_to_aggregate_status(ROUND, norm)], asked, slots) == norm
    assert (
        dead_worker_last_norm_request(3, [0, 0, 0, ready_to_aggregate_status(ROUND, norm + 1)], asked, slots) == before
    )
    assert dead_worker_last_norm_request(3, [0, 0, 0, unaggregated_status(ROUND, norm)], asked, slots) == before
    assert dead_worker_last_norm_request(3, [0, 0, 0, ready_to_aggregate_status(ROUND)], asked, slots) == before
    assert dead_worker_last_norm_request(3, [0, 0, 0, STATUS_OPTED_OUT], asked, slots) == before


def test_ready_and_solo_words_are_distinct() -> None:
    words = [word(0, number) for number in range(1, 9) for word in (unaggregated_status, ready_to_aggregate_status)]
    assert len(set(words)) == len(words)


def test_versions_increase_with_steps_and_loads() -> None:
    assert 0 < parameter_version(0, 0) < parameter_version(1, 0) < parameter_version(1, 1) < parameter_version(2, 1)


def test_send_waits_for_delivery_on_other_link() -> None:
    before, newest = parameter_version(4, 0), parameter_version(5, 0)
    assert check_transfer_finished(0) is True  # nothing was sent yet
    for over in (0, 3):
        answer = check_transfer_finished(encode_version_in_transit(newest, over))
        assert isinstance(answer, Waiting)
        assert answer.awaited_rank == over
    assert check_transfer_finished(encode_version_arrived(newest)) is True
    assert [
        has_param_version(word, newest)
        for word in (0, encode_version_arrived(before), encode_version_in_transit(before, 3))
    ] == [False] * 3
    assert [
        has_param_version(word, newest)
        for word in (encode_version_in_transit(newest, 0), encode_version_arrived(newest))
    ] == [True] * 2


BEFORE, FIRST = (ROUND - 1) * NORM_IDS_PER_STEP + 1, ROUND * NORM_IDS_PER_STEP + 1  # norms


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, False),
        ({"last_pushed_step": [ROUND - 1, ROUND]}, True),
        ({"last_pushed_step": [ROUND - 1, ROUND], "first_step": [0, NEVER_STEP]}, True),  # it has died since
        ({"ready_for_aggregation": [0, ready_to_aggregate_status(ROUND)]}, True),  # its host is to push it
        ({"ready_for_aggregation": [0, unaggregated_status(ROUND)]}, True),
        ({"ready_for_aggregation": [STATUS_OPTED_OUT, STATUS_OPTED_OUT]}, False),
        ({"ready_for_aggregation": [0, ready_to_aggregate_status(ROUND - 1)]}, False),
        ({"last_norm_request": [BEFORE, FIRST]}, True),
        ({"ready_for_aggregation": [0, ready_to_aggregate_status(ROUND, FIRST)]}, True),
        ({"last_norm_request": [FIRST, FIRST]}, False),  # this one has come there too
        (
            {
                "last_norm_request": [BEFORE, FIRST],
                "ready_for_aggregation": [ready_to_aggregate_status(ROUND, FIRST), 0],
            },
            False,
        ),
        ({"last_norm_request": [BEFORE, FIRST], "last_norm_response": [BEFORE, FIRST]}, False),  # it has gone on
        (
            {"last_norm_request": [BEFORE, FIRST], "first_step": [0, ROUND + 1]},
            False,
        ),  # it was another process that did
    ],
    ids=str,
)
def test_worker_awaits_peer_that_has_not_arrived(changes: dict[str, list[int]], expected: bool) -> None:
    words = {
        "last_pushed_step": [ROUND - 1] * 2,
        "last_norm_request": [BEFORE] * 2,
        "last_norm_response": [BEFORE] * 2,
        "first_step": [0, 0],
    }
    assert (
        is_waiting_for_rank(1, 0, ROUND, OptimizerWords(**({"ready_for_aggregation": [0, 0]} | words | changes)))
        is expected
    )
