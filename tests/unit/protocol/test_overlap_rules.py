"""When the sums that backward has begun may be used."""

from __future__ import annotations

import pytest

from paceline.protocol.overlap_rules import Expected, is_average, is_told, may_expect, word

HALF = Expected("0/0-0.1-0", (8.0, 8.0))
DONE = word(7, is_final=True, has_started=True)


def test_sums_are_the_average_if_all_is_as_expected() -> None:
    assert is_average(HALF, HALF, 7, [DONE, DONE])


@pytest.mark.parametrize(
    "told",
    [
        word(7, is_final=True, has_started=False),
        word(7, is_final=False, has_started=True),
        word(6, is_final=True, has_started=True),
        0,
    ],
)
def test_one_worker_that_has_not_begun_or_has_changed_its_gradient_is_enough(told: int) -> None:
    assert not is_average(HALF, HALF, 7, [DONE, told])


@pytest.mark.parametrize("came", [Expected("1/0-0.1-0", (8.0, 8.0)), Expected("0/0-0.1-0", (8.0, 5.0))])
def test_other_workers_or_weights_than_expected_need_another_average(came: Expected) -> None:
    assert not is_average(HALF, came, 7, [DONE, DONE])


def test_the_next_step_may_begin_early_if_no_gradient_was_changed_after_backward() -> None:
    final, changed = word(7, is_final=True, has_started=False), word(7, is_final=False, has_started=True)
    assert may_expect(7, [final, DONE])
    assert not may_expect(7, [final, changed])
    assert not may_expect(8, [final, DONE])


def test_a_worker_tells_once_a_step() -> None:
    assert is_told(word(7, is_final=False, has_started=False), 7)
    assert not is_told(DONE, 8)
