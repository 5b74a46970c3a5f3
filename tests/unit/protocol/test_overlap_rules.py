"""When the sums that backward has begun may be used."""

from __future__ import annotations

import pytest

from paceline.protocol.overlap_rules import (
    ExpectedStep,
    can_overlap_next_step,
    encode_overlap_status,
    is_overlap_valid,
    is_status_current,
)

HALF = ExpectedStep("0/0-0.1-0", (8.0, 8.0))
DONE = encode_overlap_status(7, is_final=True, has_started=True)


def test_overlapped_sums_are_valid_when_as_expected() -> None:
    assert is_overlap_valid(HALF, HALF, 7, [DONE, DONE])


@pytest.mark.parametrize(
    "status",
    [
        encode_overlap_status(7, is_final=True, has_started=False),
        encode_overlap_status(7, is_final=False, has_started=True),
        encode_overlap_status(6, is_final=True, has_started=True),
        0,
    ],
)
def test_unstarted_or_changed_gradient_invalidates_sums(status: int) -> None:
    assert not is_overlap_valid(HALF, HALF, 7, [DONE, status])


@pytest.mark.parametrize("actual", [ExpectedStep("1/0-0.1-0", (8.0, 8.0)), ExpectedStep("0/0-0.1-0", (8.0, 5.0))])
def test_unexpected_workers_or_weights_invalidate_sums(actual: ExpectedStep) -> None:
    assert not is_overlap_valid(HALF, actual, 7, [DONE, DONE])


def test_next_step_overlaps_if_gradients_unchanged_after_backward() -> None:
    final, changed = (
        encode_overlap_status(7, is_final=True, has_started=False),
        encode_overlap_status(7, is_final=False, has_started=True),
    )
    assert can_overlap_next_step(7, [final, DONE])
    assert not can_overlap_next_step(7, [final, changed])
    assert not can_overlap_next_step(8, [final, DONE])


def test_status_word_is_valid_for_one_step() -> None:
    assert is_status_current(encode_overlap_status(7, is_final=False, has_started=False), 7)
    assert not is_status_current(DONE, 8)
