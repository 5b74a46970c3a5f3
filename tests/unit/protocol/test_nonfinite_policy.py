"""Who is out for gradients that are not finite, and when the run is over for them."""

from __future__ import annotations

import pytest

from paceline.protocol.nonfinite_policy import (
    HISTORY_LENGTH,
    NonfiniteAction,
    append_to_history,
    choose_action,
    num_consecutive_nonfinite,
)


def history_from(text: str) -> int:
    """Of gradients, the newest last: x for a strike."""
    found = 0
    for symbol in text:
        found = append_to_history(found, is_nonfinite=symbol == "x")
    return found


@pytest.mark.parametrize(("text", "row"), [("", 0), (".", 0), ("x", 1), ("x.xx", 2), ("xxx", 3), ("xxx.", 0)])
def test_finite_gradient_resets_consecutive_count(text: str, row: int) -> None:
    assert num_consecutive_nonfinite(history_from(text)) == row


def test_old_nonfinite_gradients_are_forgotten() -> None:
    assert history_from("x" + "." * HISTORY_LENGTH) == 0


@pytest.mark.parametrize("text", ["x", "xx", "xx.x", "xx.xx", "x." * 8 + "x", ".x" * 40])
def test_few_nonfinite_gradients_are_tolerated(text: str) -> None:
    assert choose_action(history_from(text), []) is NonfiniteAction.CONTINUE


@pytest.mark.parametrize("text", ["xxx", "....xxx", "xx." * 5 + "xx"])
@pytest.mark.parametrize("others", [["...."], ["x..."], ["..x", "..."], ["...", "...", "xxx"]])
def test_worker_is_excluded_if_most_gradients_are_finite(text: str, others: list[str]) -> None:
    assert choose_action(history_from(text), [history_from(other) for other in others]) in {
        NonfiniteAction.REPLACE_WORKER,
        NonfiniteAction.CONTINUE,
    }
    assert choose_action(history_from(text), [0]) is NonfiniteAction.REPLACE_WORKER


@pytest.mark.parametrize(
    ("text", "others"),
    [
        ("xxx", []),  # alone
        ("xxx", ["xxx"]),
        ("xxx", [".xx"]),  # whose third is not known yet
        ("xxx", ["xx", "..."]),
        ("xx." * 5 + "xx", ["x.x" * 5 + "x"]),
    ],
)
def test_no_worker_is_blamed_if_most_gradients_are_nonfinite(text: str, others: list[str]) -> None:
    assert choose_action(history_from(text), [history_from(other) for other in others]) is NonfiniteAction.DIVERGED
