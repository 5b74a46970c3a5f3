"""Claims about when a layer's gradient is said to vanish or explode."""

import random

import pytest

from paceline.protocol.gradient_trend import find_unstable_layer

NormHistory = list[dict[str, float | None]]


def first_warning(history: NormHistory) -> tuple[int, str, str] | None:
    """The number of measurements before the first warning, with its layer and kind."""
    for count in range(len(history) + 1):
        if found := find_unstable_layer(history[:count]):
            return count, found.layer, found.kind
    return None


def test_growth_is_reported_before_norm_is_infinite() -> None:
    history: NormHistory = [{"a": 1.0, "b": 2.0 * max(1.0, 3.0 ** (step - 9))} for step in range(100)]
    found = first_warning(history)
    assert found is not None
    assert found[1:] == ("b", "explode")
    assert 10 < found[0] < 20


def test_vanishing_layer_is_reported_before_zero() -> None:
    history: NormHistory = [{"a": 0.1**step, "b": 1.0} for step in range(20)]
    assert first_warning(history) == (6, "a", "vanish")


def test_layer_without_gradient_from_start_is_reported() -> None:
    assert first_warning([{"a": 0.0, "b": 1.0}] * 9) == (5, "a", "vanish")


def test_infinite_norm_counts_as_huge() -> None:
    history: NormHistory = [{"a": 1.0}] * 9 + [{"a": None}] * 3
    assert first_warning(history) == (10, "a", "explode")


@pytest.mark.parametrize(
    "history",
    [
        [],
        [{}] * 9,
        [{"a": 0.9**step, "b": 3 * 0.9**step} for step in range(300)],
        [{"zeros at first": min(1.0, 1e-3 * 2**step), "head": 1.0} for step in range(50)],
        [{"a": 0.01, "b": 1.0, "c": 20.0 if step == 9 else 1.0} for step in range(50)],
        [{"a": 1.0, "now and then": 0.0} if step % 3 else {"a": 1.0} for step in range(50)],
    ],
    ids=["none", "empty", "learnt", "zeros at first", "one jump", "not always there"],
)
def test_healthy_training_gives_no_warning(history: NormHistory) -> None:
    assert first_warning(history) is None


@pytest.mark.slow
def test_noise_gives_no_warning() -> None:
    noise = random.Random(0)
    history: NormHistory = [{name: noise.lognormvariate(0, 0.8) for name in "abcdefgh"} for _ in range(500)]
    assert first_warning(history) is None
