"""What the gradients of a batch and of its halves tell about the loss."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from paceline.extensions.first_step.gradients import GradientSketch, judge, sums_of

DRAW = np.random.default_rng(0)
A, B, OTHER = DRAW.normal(size=(3, 2, 64))


def seen(gradient: np.ndarray, samples: float = 4, **more: object) -> GradientSketch:
    sums = {"0.weight": gradient[0].tolist(), "0.bias": gradient[1].tolist()}
    return GradientSketch(**({"gradients": sums, "stepped": sums, "samples": samples} | more))


@pytest.mark.parametrize(
    ("whole", "kind"),
    [
        ((A + B) / 2, "equal"),
        ((A + B) / 2 * (1 + 1e-6), "equal"),  # rounding
        (A + B, "sum"),
        (0.8 * A + 0.2 * B, "weights"),
        (0.1 * A + 0.7 * B, "weights"),  # divided by a number that has a minimum
        ((A + B) / 2 + 0.1 * OTHER, "mixes"),
        (0.3 * A + 0.3 * B, "mixes"),
        ((A + B) * np.nan, "unknown"),
    ],
)
def test_whole_batch_is_a_sum_of_its_halves(whole: np.ndarray, kind: str) -> None:
    assert judge(seen(whole), seen(A), seen(B)).kind == kind


def test_halves_count_by_their_samples() -> None:
    assert judge(seen(0.25 * A + 0.75 * B), seen(A, 1), seen(B, 3)).kind == "equal"


def test_sum_divided_by_the_batch_size_is_no_plain_sum() -> None:
    assert judge(seen(A + B, is_divided=True), seen(A), seen(B)).kind == "divisor"


@pytest.mark.parametrize(
    ("factors", "kind"), [((1 / 8, 1 / 4), "equal"), ((1 / 8, 1 / 8), "sum"), ((0, 0), "sum")], ids=str
)
def test_sum_is_a_mean_if_the_script_divides_the_gradients_by_its_samples(
    factors: tuple[float, float], kind: str
) -> None:
    whole = seen(A + B, 8, stepped=seen((A + B) * factors[0]).gradients)
    first, second = (seen(half, stepped=seen(half * factors[1]).gradients) for half in (A, B))
    assert judge(whole, first, second).kind == kind


def test_sum_that_is_clipped_before_it_is_divided_stays_a_sum() -> None:
    sums = ((A + B, 8), (A, 4), (B, 4))
    found = judge(*(seen(one, n, stepped=seen(one / n).gradients, clipped=seen(one).gradients) for one, n in sums))
    assert found.kind == "sum"


def test_names_what_the_loss_is_a_mean_over() -> None:
    first, second = (
        {"batch.numel()": 4, "int((batch != 0).sum())": 8},
        {"batch.numel()": 4, "int((batch != 0).sum())": 2},
    )
    found = judge(seen(0.8 * A + 0.2 * B), seen(A, counts=first), seen(B, counts=second))
    assert found.names == ("int((batch != 0).sum())",)
    assert found.shares == pytest.approx((0.8, 0.2))


def test_difference_smaller_than_the_noise_does_not_count() -> None:
    """Random numbers of the script depend on a sample's place in the batch."""
    whole, swapped = (A + B) / 2 + 0.01 * OTHER, (A + B) / 2 - 0.01 * OTHER
    assert judge(seen(whole), seen(A), seen(B)).kind == "mixes"
    assert judge(seen(whole), seen(A), seen(B), seen(swapped)).kind == "equal"


def test_layer_that_differs_most_comes_first() -> None:
    whole = (A + B) / 2
    whole[1] += 3 * OTHER[1]
    assert judge(seen(whole), seen(A), seen(B)).names == ("0.bias", "0.weight")


def test_gradients_that_the_script_changes_by_its_own_batch() -> None:
    """Each is scaled to the same norm between ``backward()`` and ``step()``."""
    clipped = [{"0.weight": (one[0] / np.linalg.norm(one)).tolist()} for one in ((A + B) / 2, A, B)]
    whole, first, second = (seen(one, stepped=s) for one, s in zip(((A + B) / 2, A, B), clipped, strict=True))
    assert judge(whole, first, second).kind == "changes"


def test_buffer_that_is_set_from_the_batch() -> None:
    first, second = (seen(one, written={"codes": one[0].tolist()}) for one in (A, B))
    found = judge(seen((A + B) / 2), first, second)
    assert (found.kind, found.names) == ("writes", ("codes",))


def test_buffer_that_counts_steps_is_not_set_from_the_batch() -> None:
    first, second = (seen(one, written={"steps": [1.0] * 64}) for one in (A, B))
    assert judge(seen((A + B) / 2), first, second).kind == "equal"


def test_sums_are_linear_and_those_of_sparse_gradients_the_same() -> None:
    table = torch.nn.Embedding(40, 50, sparse=True, dtype=torch.float64)
    table(torch.tensor([3, 0, 3])).square().sum().backward()
    one = table.weight.grad
    assert one is not None
    other = torch.randn(40, 50, dtype=torch.float64)
    assert sums_of(one) == pytest.approx(sums_of(one.to_dense()))
    assert sums_of(other + one) == pytest.approx((np.array(sums_of(one)) + sums_of(other)).tolist())
    assert np.linalg.norm(sums_of(other)) == pytest.approx(float(other.norm()), rel=0.4)
