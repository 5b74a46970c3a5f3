"""Examples of when a step closes and when the end of an epoch opens; tests/simulation has the laws."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.protocol.exclusion import excluded_flag_per_worker
from paceline.protocol.step_completion import (
    AbandonedStep,
    TakeOverUpdate,
    active_servers,
    check_all_reached_step,
    check_shards_updated,
    check_step_applied,
    choose_updaters,
)
from paceline.protocol.sync_steps import (
    AWAITS_FINAL_AVERAGE,
    AWAITS_LEASES,
    AWAITS_QUORUM,
    GOT_NO_BATCH,
    NEVER_STEP,
    NORM_IDS_PER_STEP,
    RESTARTING,
    UNSYNCED,
    WaitDone,
    Waiting,
    check_can_pass_barrier,
    check_final_average_turn,
    check_quorum,
    check_returned_batches,
    check_staleness,
    clock_after_wait,
    find_barrier_blocker,
    find_contributors,
    is_barrier_open,
    is_epoch_drained,
    next_awaited_worker,
)
from tests.support.list_run_state import ListRunState, run_state

NONE = [0] * 4  # nobody has come later than the first step, or asked for a norm


@pytest.mark.parametrize(
    ("pushed", "where", "contributors"),
    [
        pytest.param("3", run_state("0", "0"), (0,), id="alone"),
        pytest.param("333", run_state("000", "000"), (0, 1, 2), id="all have pushed"),
        pytest.param("323", run_state("010", "000"), (0, 2), id="one is gone"),
        pytest.param("303", run_state("010", "010", loader0="000"), (0, 2), id="one is gone while parked"),
        pytest.param("323", run_state("000", "010", loader0="010"), (0, 2), id="one is parked, held by the others"),
        pytest.param(
            "322", run_state("000", "011", loader0="011"), (0,), id="two are parked, held by the one that pushed"
        ),
        pytest.param(
            "322", run_state("000", "012", loader0="010", loader1="001"), (0,), id="parked at different loaders"
        ),
        pytest.param("232", run_state("001", "100", loader0="100"), (1,), id="one gone, one parked"),
        pytest.param("343", run_state("000", "000"), (0, 1, 2), id="a push is never taken back"),
    ],
)
def test_step_closes_with_workers_that_pushed(pushed: str, where: ListRunState, contributors: tuple[int, ...]) -> None:
    assert find_contributors(3, [int(d) for d in pushed], where, NONE, NONE) == WaitDone(contributors)


@pytest.mark.parametrize(
    ("pushed", "where", "on"),
    [
        pytest.param("323", run_state("000", "000"), 1, id="one computes"),
        pytest.param("322", run_state("000", "000"), 1, id="two compute: the first is named"),
        pytest.param("322", run_state("010", "000"), 2, id="one is gone, one computes"),
        pytest.param(
            "323", run_state("000", "010", loader0="111"), 1, id="parked where all have finished: it comes back"
        ),
        pytest.param("323", run_state("100", "010", loader0="011"), 1, id="the one that held it has left"),
        pytest.param("322", run_state("000", "012", loader0="010", loader1="111"), 2, id="only one of two is held"),
    ],
)
def test_step_waits_for_workers_that_can_still_push(pushed: str, where: ListRunState, on: int) -> None:
    answer = find_contributors(3, [int(d) for d in pushed], where, NONE, NONE)
    assert answer == Waiting(on, f"worker {on} has not pushed step 3")


@pytest.mark.parametrize(
    ("number", "where", "on"),
    [
        pytest.param(1, run_state("000", "000", loader0="111"), None, id="all have finished"),
        pytest.param(1, run_state("000", "000", loader0="211"), None, id="one is further"),
        pytest.param(1, run_state("010", "000", loader0="101"), None, id="the only one that has not is gone"),
        pytest.param(2, run_state("000", "000", loader0="212"), 1, id="one has not"),
        pytest.param(2, run_state("100", "000", loader0="011"), 1, id="one is gone, one has not"),
        pytest.param(0, run_state("000", "000"), None, id="nothing to wait for"),
    ],
)
def test_epoch_barrier_opens_when_remaining_workers_finish(number: int, where: ListRunState, on: int | None) -> None:
    answer = find_barrier_blocker(0, number, where)
    assert (answer.awaited_rank if answer else None) == on
    assert is_barrier_open(0, number, where) is (on is None)


@pytest.mark.parametrize(
    ("contributors", "mirrored", "agents"),
    [((0, 1, 3), "000", (0, 1, 3)), ((0, 1, 3), "011", (0,)), ((1, 3), "11", (1, 3)), ((0, 2, 3), "010", (0, 3))],
)
def test_only_workers_without_mirror_step_at_coordinator(
    contributors: tuple[int, ...], mirrored: str, agents: tuple[int, ...]
) -> None:
    assert choose_updaters(contributors, [mark == "1" for mark in mirrored]) == agents


def test_epochs_of_other_loaders_do_not_count() -> None:
    where = run_state("00", "00", loader0="11", loader1="10")
    assert is_barrier_open(0, 1, where)
    assert not is_barrier_open(1, 1, where)


@pytest.mark.parametrize(
    ("members", "answer"),
    [
        ((0, 2), WaitDone((0, 2))),
        ((0, 1, 2), Waiting(1, "member 1 is not done with step 5")),
        ((3,), Waiting(3, "member 3 is not done with step 5")),
        ((), WaitDone(())),
    ],
)
def test_reached_checks_only_members(members: tuple[int, ...], answer: WaitDone | Waiting) -> None:
    assert check_all_reached_step(5, [5, 4, 6, 0], members) == answer


class RacingColumn(list[int]):
    """A column of which cell ``at`` changes others behind the reader's back, just after it was read."""

    def __init__(self, values: list[int], at: int, then: Callable[[], None]) -> None:
        super().__init__(values)
        self._at, self._then = at, then

    def __getitem__(self, index):  # type: ignore[no-untyped-def, override]  # a column is never sliced
        value = super().__getitem__(index)
        if index == self._at:
            self._then()
        return value


def test_only_partial_quorum_ignores_workers_in_sum() -> None:
    where = run_state("000", "000", loader0="000")
    assert check_quorum(2, [1], where, {0, 2}.__contains__) == WaitDone((1,))
    assert isinstance(check_quorum(2, [1], where, {0}.__contains__), Waiting)
    assert isinstance(check_quorum(3, [1], where, {0, 2}.__contains__), Waiting)


def test_quorum_ignores_worker_waiting_for_other_optimizer() -> None:
    where = run_state("000", "000", loader0="001")
    where.wait_state = [AWAITS_QUORUM + 1, AWAITS_QUORUM, 1]
    assert check_quorum(2, [1], where) == WaitDone((1,))
    where.wait_state[0] = AWAITS_QUORUM
    assert check_quorum(2, [1], where) == Waiting(0, "1 of 2 pushes are there, worker 0's is not")


@pytest.mark.parametrize(
    ("parked", "first"),
    [
        pytest.param([AWAITS_FINAL_AVERAGE, AWAITS_FINAL_AVERAGE, AWAITS_FINAL_AVERAGE], 0, id="the lowest of all"),
        pytest.param([1, AWAITS_FINAL_AVERAGE, AWAITS_FINAL_AVERAGE], 1, id="one is out of data"),
        pytest.param([AWAITS_FINAL_AVERAGE, AWAITS_FINAL_AVERAGE, 0], 2, id="one still trains"),
    ],
)
def test_single_worker_starts_final_local_sgd_sync(parked: list[int], first: int) -> None:
    where = run_state("000", "000", loader0="100")
    where.wait_state = parked
    may = [
        worker
        for worker in range(3)
        if parked[worker] == AWAITS_FINAL_AVERAGE and check_final_average_turn(worker, where) is None
    ]
    assert may == ([first] if parked[first] == AWAITS_FINAL_AVERAGE else [])


def test_worker_resuming_during_scan_can_still_push() -> None:
    """Worker 0 is seen at the tail; then worker 2 gives a batch back, worker 0 goes on with it, and worker 2 parks."""
    where = run_state("000", "000")

    def give_back_and_park() -> None:
        where.written, where.num_exclusions[0] = [0, 0, 1], 1

    where.written = RacingColumn([1, 0, 0], at=0, then=give_back_and_park)
    assert find_contributors(3, [2, 3, 2], where, NONE, NONE) == Waiting(0, "worker 0 has not pushed step 3")


def test_empty_shard_worker_is_exempt_until_peer_evaluates() -> None:
    where = run_state("000", "010", loader0="010")
    where.wait_state[1] += GOT_NO_BATCH
    assert find_contributors(3, [3, 2, 3], where, NONE, NONE) == WaitDone((0, 2))
    assert check_can_pass_barrier(1, where) == Waiting(
        where.any_rank, "other workers have not finished their parts of the data"
    )
    where.loader_evaluated = [0, 1]
    assert find_contributors(3, [3, 2, 3], where, NONE, NONE) == WaitDone((0, 2))
    where.loader_evaluated = [1, 0]
    assert find_contributors(3, [3, 2, 3], where, NONE, NONE) == Waiting(1, "worker 1 has not pushed step 3")
    assert check_can_pass_barrier(1, where) is True


def test_empty_shard_worker_continues_when_all_are_blocked() -> None:
    where = run_state("000", "012", loader0="010", loader1="001")
    where.wait_state[1] += GOT_NO_BATCH
    assert isinstance(check_can_pass_barrier(1, where), Waiting)
    where.worker_state[0] = 1
    assert check_can_pass_barrier(1, where) is True
    assert isinstance(check_can_pass_barrier(2, where), Waiting)


def test_empty_shard_worker_at_training_loader_continues_last() -> None:
    """Worker 1 evaluates within the epoch at whose end worker 0 stands."""
    where = run_state("00", "12", loader0="10", loader1="01")
    where.wait_state = [place + GOT_NO_BATCH for place in where.wait_state]
    assert check_can_pass_barrier(0, where) is True
    where.loader_trained[0] = 1
    assert isinstance(check_can_pass_barrier(0, where), Waiting)
    assert check_can_pass_barrier(1, where) is True


def test_worker_exiting_during_scan_counts_as_done() -> None:
    where = run_state("00", "00", loader0="01")

    def finish_and_leave() -> None:
        where.worker_state[0] = 1

    where.finished[0] = RacingColumn(where.finished[0], at=0, then=finish_and_leave)
    assert find_barrier_blocker(0, 1, where) is None


@pytest.mark.parametrize(
    ("where", "worker"),
    [
        pytest.param(run_state("000", "000"), 0, id="all compute"),
        pytest.param(run_state("100", "000"), 1, id="the first is gone"),
        pytest.param(run_state("000", "100", loader0="100"), 1, id="the first is parked and held"),
        pytest.param(run_state("000", "100", loader0="111"), 0, id="the first is parked, but free to go"),
        pytest.param(run_state("100", "011", loader0="011"), 1, id="all that are left are parked, and free to go"),
        pytest.param(run_state("111", "000"), None, id="all are gone"),
    ],
)
def test_idle_server_watches_worker_that_can_act(where: ListRunState, worker: int | None) -> None:
    assert next_awaited_worker(where) == worker


# --- deaths ---


def parse_start_steps(digits: str) -> list[int]:
    return [NEVER_STEP if digit == "-" else int(digit) for digit in digits]


@pytest.mark.parametrize(
    ("pushed", "begun", "answer"),
    [
        pytest.param("32", "0-", WaitDone((0,)), id="who has died is not waited for"),
        pytest.param("33", "0-", WaitDone((0, 1)), id="its push counts"),
        pytest.param("32", "04", WaitDone((0,)), id="a newcomer counts from a later round"),
        pytest.param("32", "03", Waiting(1, "worker 1 has not pushed step 3"), id="a newcomer counts from this one"),
    ],
)
def test_step_closing_with_dead_workers(pushed: str, begun: str, answer: WaitDone | Waiting) -> None:
    where = run_state("02" if begun == "0-" else "00", "00")
    assert find_contributors(3, [int(d) for d in pushed], where, parse_start_steps(begun), NONE) == answer


def test_dying_worker_holds_step_until_reconciled() -> None:
    where = run_state("00", "00")
    assert find_contributors(3, [3, 2], where, parse_start_steps("0-"), NONE) == Waiting(
        1, "worker 1 has not pushed step 3"
    )
    where.worker_state[1] = RESTARTING
    assert find_contributors(3, [3, 2], where, parse_start_steps("0-"), NONE) == WaitDone((0,))


def test_worker_dying_before_push_does_not_hold_step() -> None:
    """It has asked for a norm there: the consequences of its death free nobody before that step is over. The next
    round it holds open."""
    where, asked = run_state("00", "00"), [3 * NORM_IDS_PER_STEP + 1, 3 * NORM_IDS_PER_STEP + 1]
    assert find_contributors(3, [3, 2], where, parse_start_steps("0-"), asked) == WaitDone((0,))
    assert find_contributors(4, [4, 2], where, parse_start_steps("0-"), asked) == Waiting(
        1, "worker 1 has not pushed step 4"
    )
    another = [3 * NORM_IDS_PER_STEP + 2, 3 * NORM_IDS_PER_STEP + 1]
    assert find_contributors(another[0], another, where, parse_start_steps("0-"), another, 3) == WaitDone((0,))
    later = [4 * NORM_IDS_PER_STEP + 1, 3 * NORM_IDS_PER_STEP + 1]
    assert isinstance(find_contributors(later[0], later, where, parse_start_steps("0-"), later, 4), Waiting)


def test_norm_only_step_of_dead_ends_before_batches_return() -> None:
    """Worker 0 waits at the tail of its epoch; worker 1 has its norm of step 3, alone, and dies."""
    where, asked = run_state("00", "00", loader0="00"), [0, 3 * NORM_IDS_PER_STEP + 1]
    where.wait_state[0] = 1 + AWAITS_LEASES
    assert check_step_applied(3, [2, 2], [2, 2], (), parse_start_steps("0-"), asked, where) == AbandonedStep(())
    assert isinstance(check_step_applied(3, [2, 2], [2, 2], (), parse_start_steps("0-"), NONE, where), Waiting)


def test_worker_pushing_and_dying_during_scan_is_member() -> None:
    """Worker 0 asks. Worker 1 is seen not to have pushed; before it is seen gone it pushes and dies."""
    where, pushed = run_state("00", "00"), [3, 2]

    def push_and_die() -> None:
        pushed[1] = 3

    where.written = RacingColumn([0, 1], at=1, then=push_and_die)
    assert find_contributors(3, pushed, where, parse_start_steps("0-"), NONE) == WaitDone((0, 1))


@pytest.mark.parametrize(
    ("stepped", "begun", "me", "answer"),
    [
        pytest.param("333", "000", 0, WaitDone((0, 1, 2)), id="all are done"),
        pytest.param("323", "000", 0, Waiting(1, "worker 1 has not applied its shard of step 3"), id="one is not"),
        pytest.param("323", "0-0", 0, TakeOverUpdate(1), id="the first alive does it"),
        pytest.param("323", "0-0", 2, Waiting(0, "the shard of worker 1, which died, is not stepped"), id="not others"),
        pytest.param("223", "--0", 2, TakeOverUpdate(0), id="the last that is left does it"),
        pytest.param("333", "-00", 1, WaitDone((0, 1, 2)), id="dead, but done"),
        pytest.param("323", "040", 0, TakeOverUpdate(1), id="a newcomer in its place does not"),
    ],
)
def test_dead_workers_shard_is_stepped_by_one_rescuer(
    stepped: str, begun: str, me: int, answer: WaitDone | Waiting | TakeOverUpdate
) -> None:
    assert check_shards_updated(3, [int(d) for d in stepped], (0, 1, 2), parse_start_steps(begun), me) == answer


@pytest.mark.parametrize(
    ("pushed", "stepped", "begun", "where", "answer"),
    [
        pytest.param("00", "00", "0-", run_state("02", "00"), True, id="none has begun"),
        pytest.param("30", "30", "0-", run_state("02", "00"), True, id="stepped by all that are in it"),
        pytest.param("43", "33", "0-", run_state("02", "00"), True, id="the next has begun"),
        pytest.param(
            "33", "23", "0-", run_state("02", "00"), Waiting(0, "member 0 is not done with step 3"), id="alive"
        ),
        pytest.param(
            "33", "32", "0-", run_state("02", "00"), Waiting(0, "member 1 is not done with step 3"), id="rescued"
        ),
        pytest.param(
            "23", "22", "0-", run_state("02", "00"), Waiting(0, "worker 0 has not pushed step 3"), id="awaited"
        ),
        pytest.param(
            "23", "22", "0-", run_state("02", "10", loader0="10"), AbandonedStep((1,)), id="the other is parked"
        ),
        pytest.param("23", "22", "0-", run_state("12", "00"), AbandonedStep((1,)), id="the other has left"),
        pytest.param("33", "32", "--", run_state("22", "00"), AbandonedStep((0, 1)), id="all are dead"),
        pytest.param("22", "22", "--", run_state("22", "00"), AbandonedStep(()), id="all are dead before they pushed"),
        pytest.param("22", "33", "--", run_state("22", "00"), True, id="and that was closed"),
        pytest.param(
            "23",
            "22",
            "03",
            run_state("10", "00"),
            Waiting(1, "member 1 is not done with step 3"),
            id="another's first",
        ),
    ],
)
def test_joining_worker_waits_for_last_step_to_finish(
    pushed: str, stepped: str, begun: str, where: ListRunState, answer: bool | AbandonedStep | Waiting
) -> None:
    number = 0 if pushed == "00" else 3
    columns = [int(d) for d in pushed], [int(d) for d in stepped]
    assert check_step_applied(number, *columns, (), parse_start_steps(begun), NONE, where) == answer


def test_step_pushed_during_scan_is_not_finished() -> None:
    """Worker 1 has pushed round 3 and stepped its share; worker 0 pushes it only while that is looked at."""
    where, pushed = run_state("002", "00"), [2, 3, 2]

    def push() -> None:
        pushed[0] = 3

    stepped = RacingColumn([2, 3, 2], at=1, then=push)
    assert check_step_applied(3, pushed, stepped, (), parse_start_steps("00-"), NONE, where) == Waiting(
        0, "member 0 is not done with step 3"
    )


def test_step_pushed_by_live_worker_during_scan_is_not_abandoned() -> None:
    """Worker 1 has pushed round 3 and died. Worker 0 pushes it, and parks, while it is looked for who may."""
    where, pushed = run_state("02", "00", loader0="10"), [2, 3]

    def push_and_park() -> None:
        pushed[0] = 3

    where.written = RacingColumn([1, 1], at=0, then=push_and_park)
    assert check_step_applied(3, pushed, [2, 2], (), parse_start_steps("0-"), NONE, where) == Waiting(
        0, "member 0 is not done with step 3"
    )


def test_pushed_server_step_is_never_abandoned() -> None:
    where = run_state("22", "00")
    waiting = Waiting(2, "member 2 is not done with step 3")
    assert check_step_applied(3, [3, 2], [0, 0, 2], (2,), parse_start_steps("--"), NONE, where) == waiting
    assert check_step_applied(3, [3, 2], [0, 0, 3], (2,), parse_start_steps("--"), NONE, where) is True


def test_first_server_publishes_group_size_after_stepping() -> None:
    servers = (2, 3, 4)
    assert active_servers(5, [0, 0, 4, 4, 0], servers, [3]) == (2,)
    assert active_servers(5, [0, 0, 5, 4, 0], servers, [2]) == (2, 3)
    assert active_servers(5, [0, 0, 5, 4, 0], servers, [1]) == (2,)
    assert active_servers(5, [5, 5], (), [0]) == ()


def test_epoch_barrier_waits_for_joining_worker() -> None:
    where = run_state("20", "01", loader0="01")
    assert find_barrier_blocker(0, 1, where) == Waiting(0, "worker 0 has not finished its part of the data")
    where.wait_state[1] += GOT_NO_BATCH
    assert where.worker_state[0] == RESTARTING
    assert isinstance(check_can_pass_barrier(1, where), Waiting)
    where.worker_state[0] = 1
    assert check_can_pass_barrier(1, where) is True


# --- quorum ---


@pytest.mark.parametrize(
    ("count", "offered", "where"),
    [
        pytest.param(1, (2,), run_state("000", "000"), id="one is enough"),
        pytest.param(2, (0, 2), run_state("000", "000"), id="as many as asked for"),
        pytest.param(3, (0, 1, 2), run_state("000", "000"), id="all"),
        pytest.param(3, (0, 2), run_state("010", "000"), id="the one that is missing is gone"),
        pytest.param(3, (0, 2), run_state("000", "010", loader0="010"), id="the one that is missing is parked"),
        pytest.param(2, (0,), run_state("001", "010", loader0="010"), id="one has data left"),
        pytest.param(2, (1,), run_state("101", "000"), id="one is left"),
    ],
)
def test_quorum_is_capped_by_workers_with_data(count: int, offered: tuple[int, ...], where: ListRunState) -> None:
    assert check_quorum(count, offered, where) == WaitDone(offered)


@pytest.mark.parametrize(
    ("count", "offered", "where", "on"),
    [
        pytest.param(2, (1,), run_state("000", "000"), 0, id="the first that is missing is named"),
        pytest.param(2, (0,), run_state("010", "000"), 2, id="one is gone, one may come"),
        pytest.param(3, (0, 1), run_state("000", "001", loader0="111"), 2, id="parked, but free to go"),
        pytest.param(3, (0, 1), run_state("000", "001", loader0="001", loader1="000"), None, id="parked and held"),
        pytest.param(1, (), run_state("00", "00"), 0, id="nobody has offered"),
    ],
)
def test_quorum_waits_for_workers_that_may_still_push(
    count: int, offered: tuple[int, ...], where: ListRunState, on: int | None
) -> None:
    answer = check_quorum(count, offered, where)
    if on is None:
        assert answer == WaitDone(offered)
    else:
        assert answer == Waiting(on, f"{len(offered)} of {count} pushes are there, worker {on}'s is not")


# --- the bound ---


@pytest.mark.parametrize(
    ("worker", "staleness", "clocks", "where", "on"),
    [
        pytest.param(0, 0, "55", run_state("00", "00"), None, id="equal"),
        pytest.param(0, 0, "65", run_state("00", "00"), 1, id="a bound of nothing"),
        pytest.param(0, 3, "85", run_state("00", "00"), None, id="at the bound"),
        pytest.param(0, 3, "95", run_state("00", "00"), 1, id="one too far"),
        pytest.param(1, 3, "95", run_state("00", "00"), None, id="the slowest"),
        pytest.param(2, 1, "7590", run_state("0001", "0000"), 0, id="the first that is behind is named"),
        pytest.param(2, 1, "7590", run_state("1001", "0000"), 1, id="those that are gone do not count"),
        pytest.param(2, 1, "7590", run_state("1101", "0000"), None, id="all others are gone"),
        pytest.param(0, 1, "90", run_state("00", "01", loader0="01"), None, id="parked, held by the one that asks"),
        pytest.param(0, 1, "90", run_state("00", "01", loader0="11"), 1, id="parked, but free to go"),
        pytest.param(0, 0, "9", run_state("0", "0"), None, id="alone"),
    ],
)
def test_step_starts_within_bound_of_slowest_with_data(
    worker: int, staleness: int, clocks: str, where: ListRunState, on: int | None
) -> None:
    column = [int(digit) for digit in clocks]
    answer = check_staleness(worker, staleness, column, where)
    behind = None if on is None else Waiting(on, f"worker {on} is {column[worker] - column[on]} steps behind")
    assert answer == behind


@given(st.lists(st.integers(0, 9), min_size=1, max_size=6), st.integers(0, 4))
def test_staleness_bound_blocks_only_workers_too_far_ahead(clocks: list[int], staleness: int) -> None:
    where = ListRunState([0] * len(clocks), [0] * len(clocks))
    for worker, clock in enumerate(clocks):
        admitted = check_staleness(worker, staleness, clocks, where) is None
        assert admitted == (clock - min(clocks) <= staleness)
    assert check_staleness(clocks.index(min(clocks)), staleness, clocks, where) is None


@pytest.mark.parametrize(
    ("waiting", "expected"),
    [
        pytest.param("000", 1, id="the slowest of those that train"),
        pytest.param("101", 4, id="another idle worker has not caught up yet"),
        pytest.param("111", 4, id="all are idle"),
    ],
)
def test_idle_worker_catches_up_with_workers_that_trained(waiting: str, expected: int) -> None:
    where = ListRunState([0] * 3, [int(digit) * (1 + AWAITS_LEASES) for digit in waiting])
    where.returned_batches[0] = 2
    assert clock_after_wait(0, [0, 4, 1], where) == expected


def at_end_of_shard(empty: bool) -> ListRunState:
    """Worker 1 is at the tail of its first epoch over loader 0, worker 0 is in that pass."""
    where = run_state("00", "01", loader0="00")
    where.wait_state[1] += AWAITS_LEASES + (GOT_NO_BATCH if empty else 0)
    return where


@pytest.mark.parametrize("empty", [False, True])
def test_end_of_shard_wait_ends_on_returned_batches_or_drain(empty: bool) -> None:
    where = at_end_of_shard(empty)
    assert check_returned_batches(1, where) == Waiting(9, "other workers may still return unused batches")
    where.returned_batches[0] = 1
    assert check_returned_batches(1, where) is True
    where.returned_batches[0] = 0
    assert not is_epoch_drained(0, 1, where)
    assert is_epoch_drained(0, 1, replace(where, wait_state=[1 + AWAITS_LEASES, where.wait_state[1]]))
    assert is_epoch_drained(0, 1, replace(where, worker_state=[1, 0]))
    assert not is_epoch_drained(0, 1, replace(where, worker_state=[1, 1]))
    where.drained_epochs[0] = 1
    assert check_returned_batches(1, where) is False


def test_empty_shard_wait_ends_when_peer_evaluates() -> None:
    where = at_end_of_shard(empty=True)
    where.loader_evaluated[0] = 1
    assert check_returned_batches(1, where) is False
    assert isinstance(find_contributors(3, [3, 2], where, [1, 1], NONE), Waiting)
    where = at_end_of_shard(empty=False)
    where.loader_evaluated[0] = 1
    assert isinstance(check_returned_batches(1, where), Waiting)
    assert find_contributors(3, [3, 2], where, [1, 1], NONE) == WaitDone((0,))


def test_empty_shard_wait_ends_first_when_all_are_blocked() -> None:
    where = at_end_of_shard(empty=True)
    where.wait_state[0], where.finished[1] = 2, [1, 0]
    assert check_returned_batches(1, where) is False
    where.worker_state[0] = RESTARTING
    assert isinstance(check_returned_batches(1, where), Waiting)


def test_returned_batches_are_taken_while_peer_evaluates() -> None:
    where = at_end_of_shard(empty=True)
    where.loader_evaluated[0] = where.returned_batches[0] = 1
    assert check_returned_batches(1, where) is True


@pytest.mark.parametrize("column", ["returned_batches", "drained_epochs"])
def test_steps_wait_for_end_of_shard_worker_that_may_continue(column: str) -> None:
    where = at_end_of_shard(empty=False)
    assert excluded_flag_per_worker(where) == [False, True]
    getattr(where, column)[0] = 1
    assert excluded_flag_per_worker(where) == [False, False]


def test_unsynced_loader_holds_no_worker_at_end_of_shard() -> None:
    where = at_end_of_shard(empty=False)
    where.loader_evaluated[0] = UNSYNCED
    assert excluded_flag_per_worker(where) == [False, False]
    where.loader_trained[0] = 1
    assert excluded_flag_per_worker(where) == [False, True]
