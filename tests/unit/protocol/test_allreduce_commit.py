"""When an all-reduce has succeeded, though a worker may have died in it."""

from __future__ import annotations

from paceline.protocol.allreduce_commit import (
    DONE,
    FAILED,
    READY,
    Attempt,
    has_succeeded,
    may_form,
    newest_is_lost,
    number_of_push,
)
from paceline.protocol.sync_steps import NORMS, Waiting

FIRST = Attempt(number_of_push(3), 0, (0, 1))
SECOND = Attempt(number_of_push(3), 1, (0, 1))
NEXT = Attempt(number_of_push(4), 0, (0, 1))


def nobody(worker: int) -> bool:
    return False


def test_it_has_succeeded_when_all_members_have_the_average() -> None:
    assert isinstance(has_succeeded(FIRST, [FIRST.word(DONE), FIRST.word(READY)], nobody), Waiting)
    assert has_succeeded(FIRST, [FIRST.word(DONE), FIRST.word(DONE)], nobody) is True


def test_it_has_failed_when_one_member_says_so_or_tries_again() -> None:
    assert has_succeeded(FIRST, [FIRST.word(DONE), FIRST.word(FAILED)], nobody) is False
    assert has_succeeded(FIRST, [FIRST.word(DONE), SECOND.word(READY)], nobody) is False


def test_a_member_at_a_later_step_has_seen_it_succeed() -> None:
    assert has_succeeded(FIRST, [FIRST.word(DONE), NEXT.word(READY)], nobody) is True


def test_a_member_that_dies_with_the_average_does_no_harm_and_without_it_ends_the_attempt() -> None:
    assert has_succeeded(FIRST, [FIRST.word(DONE), FIRST.word(DONE)], lambda worker: worker == 1) is True
    assert has_succeeded(FIRST, [FIRST.word(DONE), FIRST.word(READY)], lambda worker: worker == 1) is False


def test_a_group_is_formed_when_all_are_about_to_and_never_with_a_dead_member() -> None:
    assert isinstance(may_form(FIRST, [FIRST.word(READY), 0], nobody), Waiting)
    assert may_form(FIRST, [FIRST.word(READY), FIRST.word(READY)], nobody) is True
    assert may_form(FIRST, [FIRST.word(READY), FIRST.word(READY)], lambda worker: worker == 1) is False
    assert may_form(FIRST, [FIRST.word(READY), FIRST.word(FAILED)], nobody) is False
    assert may_form(FIRST, [FIRST.word(READY), SECOND.word(READY)], nobody) is False


def test_norms_of_a_step_come_before_its_push_and_after_the_push_of_the_step_before() -> None:
    assert number_of_push(2) < 3 * NORMS + 1 < 4 * NORMS - 1 < number_of_push(3)


def test_parameters_are_lost_when_nobody_alive_has_them_or_will_have_them() -> None:
    assert newest_is_lost(5, held=[4, 5], pushed=[4, 5], alive=[0])
    assert not newest_is_lost(5, held=[4, 4], pushed=[4, 5], alive=[0, 1])
