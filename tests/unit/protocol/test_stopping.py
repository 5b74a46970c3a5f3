"""When training is over: the rule that every worker feeds with the same numbers."""

from __future__ import annotations

import copy
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline.protocol.stopping import StopRules

LOSSES = st.lists(st.one_of(st.floats(-5, 5), st.sampled_from([math.nan, math.inf, -math.inf])), max_size=30)


def first_reason(rule: StopRules, losses: list[float]) -> tuple[int, str] | None:
    for number, loss in enumerate(losses):
        reason = rule.check_loss(loss)
        if reason is not None:
            return number, reason
    return None


def test_no_stop_rule_never_stops() -> None:
    rule = StopRules()
    assert rule.check_step_limit(10**9) is None
    assert rule.check_epoch_limit(10**9) is None
    assert first_reason(rule, [1.0] * 1000 + [-math.inf]) is None
    assert not rule.needs_loss


@pytest.mark.parametrize(("number", "reason"), [(1, None), (6, None), (7, "7 steps done"), (8, "8 steps done")])
def test_step_limit_stops_training(number: int, reason: str | None) -> None:
    rule = StopRules(max_steps=7)
    assert rule.check_step_limit(number) == reason
    assert rule.check_epoch_limit(number) is None


def test_stop_reason_uses_singular_for_one() -> None:
    assert StopRules(max_steps=1).check_step_limit(1) == "1 step done"
    assert StopRules(max_epochs=1).check_epoch_limit(1) == "1 epoch done"


@pytest.mark.parametrize(("number", "reason"), [(1, None), (2, "2 epochs done"), (3, "3 epochs done")])
def test_epoch_limit_stops_training(number: int, reason: str | None) -> None:
    rule = StopRules(max_epochs=2)
    assert rule.check_epoch_limit(number) == reason
    assert rule.check_step_limit(number) is None


@pytest.mark.parametrize(("loss", "ends"), [(0.5001, False), (0.5, True), (-3.0, True), (math.nan, False)])
def test_until_loss_stops_at_or_below_target(loss: float, ends: bool) -> None:
    rule = StopRules(target_loss=0.5)
    assert rule.needs_loss
    assert (rule.check_loss(loss) is not None) is ends


def test_stop_reason_names_loss_and_target() -> None:
    assert StopRules(target_loss=0.5).check_loss(0.25) == "loss 0.25 reached 0.5"


@given(LOSSES, st.integers(1, 5))
def test_patience_stops_at_first_stretch_without_improvement(losses: list[float], patience: int) -> None:
    expected = None
    best, stretch = math.inf, 0
    for number, loss in enumerate(losses):
        stretch = 0 if loss < best else stretch + 1
        best = loss if loss < best else best
        if stretch == patience:
            expected = number
            break
    found = first_reason(StopRules(patience=patience), losses)
    assert (found[0] if found else None) == expected
    if found:
        assert found[1] == f"no better loss than {best:.6g} in {patience} checks"


def test_equal_loss_is_no_improvement() -> None:
    found = first_reason(StopRules(patience=2), [1.0, 1.0, 1.0])
    assert found is not None
    assert found[0] == 2


def test_nan_loss_is_no_improvement() -> None:
    assert first_reason(StopRules(patience=3), [math.nan] * 3) is not None


@given(LOSSES, st.integers(1, 4), st.floats(-5, 5))
def test_identical_inputs_give_identical_decisions(losses: list[float], patience: int, until: float) -> None:
    one = StopRules(target_loss=until, patience=patience)
    other = copy.deepcopy(one)
    assert [one.check_loss(loss) for loss in losses] == [other.check_loss(loss) for loss in losses]
