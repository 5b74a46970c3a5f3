"""When an all-reduce has succeeded, though a worker may have died in it."""

from __future__ import annotations

from paceline.protocol.allreduce_commit import (
    DONE,
    FAILED,
    READY,
    AllReduceAttempt,
    are_latest_params_lost,
    check_can_form_group,
    erase_stage,
    has_succeeded,
    step_allreduce_id,
    withdraw_norm_request,
)
from paceline.protocol.sync_steps import NEVER_STEP, NORM_IDS_PER_STEP, WaitDone, Waiting, find_contributors
from tests.support.list_run_state import run_state

FIRST = AllReduceAttempt(step_allreduce_id(3), 0, (0, 1))
SECOND = AllReduceAttempt(step_allreduce_id(3), 1, (0, 1))
NEXT = AllReduceAttempt(step_allreduce_id(4), 0, (0, 1))


def nobody(worker: int) -> bool:
    return False


def test_attempt_succeeds_when_all_members_have_average() -> None:
    assert isinstance(has_succeeded(FIRST, [FIRST.encode_stage(DONE), FIRST.encode_stage(READY)], nobody), Waiting)
    assert has_succeeded(FIRST, [FIRST.encode_stage(DONE), FIRST.encode_stage(DONE)], nobody) is True


def test_attempt_fails_when_member_reports_failure_or_retries() -> None:
    assert has_succeeded(FIRST, [FIRST.encode_stage(DONE), FIRST.encode_stage(FAILED)], nobody) is False
    assert has_succeeded(FIRST, [FIRST.encode_stage(DONE), SECOND.encode_stage(READY)], nobody) is False


def test_member_at_later_step_implies_success() -> None:
    assert has_succeeded(FIRST, [FIRST.encode_stage(DONE), NEXT.encode_stage(READY)], nobody) is True


def test_member_death_fails_attempt_only_without_average() -> None:
    assert (
        has_succeeded(FIRST, [FIRST.encode_stage(DONE), FIRST.encode_stage(DONE)], lambda worker: worker == 1) is True
    )
    assert (
        has_succeeded(FIRST, [FIRST.encode_stage(DONE), FIRST.encode_stage(READY)], lambda worker: worker == 1) is False
    )


def test_group_forms_when_all_are_ready_and_alive() -> None:
    assert isinstance(check_can_form_group(FIRST, [FIRST.encode_stage(READY), 0], nobody), Waiting)
    assert check_can_form_group(FIRST, [FIRST.encode_stage(READY), FIRST.encode_stage(READY)], nobody) is True
    assert (
        check_can_form_group(FIRST, [FIRST.encode_stage(READY), FIRST.encode_stage(READY)], lambda worker: worker == 1)
        is False
    )
    assert check_can_form_group(FIRST, [FIRST.encode_stage(READY), FIRST.encode_stage(FAILED)], nobody) is False
    assert check_can_form_group(FIRST, [FIRST.encode_stage(READY), SECOND.encode_stage(READY)], nobody) is False


def test_norms_are_ordered_between_consecutive_pushes() -> None:
    assert step_allreduce_id(2) < 3 * NORM_IDS_PER_STEP + 1 < 4 * NORM_IDS_PER_STEP - 1 < step_allreduce_id(3)


def test_step_with_norm_completes_before_dead_members_batches_are_released() -> None:
    """Worker 0 has the norm and has pushed step 3. Worker 1 has died after the norm, and is not excluded yet."""
    norm = 3 * NORM_IDS_PER_STEP + 1
    requests = [norm, withdraw_norm_request(norm, 3)]
    first_steps = [0, NEVER_STEP]
    assert find_contributors(3, [3, 2], run_state("00", "00"), first_steps, requests) == WaitDone((0,))
    assert find_contributors(norm, requests, run_state("00", "00"), first_steps, requests, 3) == WaitDone((0,))


def test_step_without_norm_waits_until_dead_members_batches_are_released() -> None:
    requests = [0, withdraw_norm_request(0, 3)]
    assert isinstance(find_contributors(3, [3, 2], run_state("00", "00"), [0, NEVER_STEP], requests), Waiting)


def test_repeated_step_waits_for_replacement_of_member_that_was_further() -> None:
    norm = AllReduceAttempt(3 * NORM_IDS_PER_STEP + 1, 1, (0, 1))
    erased = erase_stage(FIRST.encode_stage(DONE), 3)
    assert isinstance(check_can_form_group(norm, [norm.encode_stage(READY), erased], nobody), Waiting)
    assert isinstance(has_succeeded(norm, [norm.encode_stage(DONE), erased], nobody), Waiting)


def test_cancelled_step_keeps_outcome_of_previous_step() -> None:
    done = FIRST.encode_stage(DONE)
    assert has_succeeded(FIRST, [done, erase_stage(NEXT.encode_stage(READY), 4)], nobody) is True
    assert has_succeeded(FIRST, [done, erase_stage(FIRST.encode_stage(FAILED), 4)], nobody) is False


def test_parameters_are_lost_without_live_holder() -> None:
    assert are_latest_params_lost(5, param_steps=[4, 5], pushed_steps=[4, 5], alive=[0])
    assert not are_latest_params_lost(5, param_steps=[4, 4], pushed_steps=[4, 5], alive=[0, 1])
