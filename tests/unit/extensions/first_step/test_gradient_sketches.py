"""What the gradients of a batch and of its halves tell about the loss."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from paceline.extensions.first_step.gradient_sketches import GradientSketch, compare_whole_to_halves, random_projection

RNG = np.random.default_rng(0)
A, B, OTHER = RNG.normal(size=(3, 2, 64))


def make_sketch(gradient: np.ndarray, samples: float = 4, **more: object) -> GradientSketch:
    sums = {"0.weight": gradient[0].tolist(), "0.bias": gradient[1].tolist()}
    return GradientSketch(**({"grads_after_backward": sums, "grads_at_step": sums, "num_samples": samples} | more))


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
def test_loss_reduction_is_classified_from_half_batches(whole: np.ndarray, kind: str) -> None:
    assert compare_whole_to_halves(make_sketch(whole), make_sketch(A), make_sketch(B)).kind == kind


def test_halves_are_weighted_by_samples() -> None:
    assert (
        compare_whole_to_halves(make_sketch(0.25 * A + 0.75 * B), make_sketch(A, 1), make_sketch(B, 3)).kind == "equal"
    )


def test_sum_divided_by_batch_size_is_not_plain_sum() -> None:
    assert (
        compare_whole_to_halves(
            make_sketch(A + B, is_loss_divided_by_samples=True), make_sketch(A), make_sketch(B)
        ).kind
        == "divisor"
    )


@pytest.mark.parametrize(
    ("factors", "kind"), [((1 / 8, 1 / 4), "equal"), ((1 / 8, 1 / 8), "sum"), ((0, 0), "sum")], ids=str
)
def test_sum_is_mean_if_script_divides_gradients_by_samples(factors: tuple[float, float], kind: str) -> None:
    whole = make_sketch(A + B, 8, grads_at_step=make_sketch((A + B) * factors[0]).grads_after_backward)
    first, second = (
        make_sketch(half, grads_at_step=make_sketch(half * factors[1]).grads_after_backward) for half in (A, B)
    )
    assert compare_whole_to_halves(whole, first, second).kind == kind


def test_sum_clipped_before_division_stays_sum() -> None:
    sums = ((A + B, 8), (A, 4), (B, 4))
    found = compare_whole_to_halves(
        *(
            make_sketch(
                gradient,
                n,
                grads_at_step=make_sketch(gradient / n).grads_after_backward,
                grads_at_clip=make_sketch(gradient).grads_after_backward,
            )
            for gradient, n in sums
        )
    )
    assert found.kind == "sum"


def test_mean_denominator_is_reported() -> None:
    first, second = (
        {"batch.numel()": 4, "int((batch != 0).sum())": 8},
        {"batch.numel()": 4, "int((batch != 0).sum())": 2},
    )
    found = compare_whole_to_halves(
        make_sketch(0.8 * A + 0.2 * B),
        make_sketch(A, candidate_divisors=first),
        make_sketch(B, candidate_divisors=second),
    )
    assert found.suspect_names == ("int((batch != 0).sum())",)
    assert found.fitted_half_batch_weights == pytest.approx((0.8, 0.2))


def test_difference_below_noise_is_ignored() -> None:
    """Random numbers of the script depend on a sample's place in the batch."""
    whole, swapped = (A + B) / 2 + 0.01 * OTHER, (A + B) / 2 - 0.01 * OTHER
    assert compare_whole_to_halves(make_sketch(whole), make_sketch(A), make_sketch(B)).kind == "mixes"
    assert (
        compare_whole_to_halves(make_sketch(whole), make_sketch(A), make_sketch(B), make_sketch(swapped)).kind
        == "equal"
    )


def test_layers_are_sorted_by_difference() -> None:
    whole = (A + B) / 2
    whole[1] += 3 * OTHER[1]
    assert compare_whole_to_halves(make_sketch(whole), make_sketch(A), make_sketch(B)).suspect_names == (
        "0.bias",
        "0.weight",
    )


def test_batch_dependent_gradient_change_is_detected() -> None:
    """Each is scaled to the same norm between ``backward()`` and ``step()``."""
    clipped = [{"0.weight": (gradient[0] / np.linalg.norm(gradient)).tolist()} for gradient in ((A + B) / 2, A, B)]
    whole, first, second = (
        make_sketch(gradient, grads_at_step=s) for gradient, s in zip(((A + B) / 2, A, B), clipped, strict=True)
    )
    assert compare_whole_to_halves(whole, first, second).kind == "changes"


def test_buffer_set_from_batch_is_detected() -> None:
    first, second = (make_sketch(gradient, modified_tensors={"codes": gradient[0].tolist()}) for gradient in (A, B))
    found = compare_whole_to_halves(make_sketch((A + B) / 2), first, second)
    assert (found.kind, found.suspect_names) == ("writes", ("codes",))


def test_step_counter_buffer_is_not_flagged() -> None:
    first, second = (make_sketch(gradient, modified_tensors={"steps": [1.0] * 64}) for gradient in (A, B))
    assert compare_whole_to_halves(make_sketch((A + B) / 2), first, second).kind == "equal"


def test_sketch_is_linear_and_same_for_sparse_gradients() -> None:
    table = torch.nn.Embedding(40, 50, sparse=True, dtype=torch.float64)
    table(torch.tensor([3, 0, 3])).square().sum().backward()
    gradient = table.weight.grad
    assert gradient is not None
    other = torch.randn(40, 50, dtype=torch.float64)
    assert random_projection(gradient) == pytest.approx(random_projection(gradient.to_dense()))
    assert random_projection(other + gradient) == pytest.approx(
        (np.array(random_projection(gradient)) + random_projection(other)).tolist()
    )
    assert np.linalg.norm(random_projection(other)) == pytest.approx(float(other.norm()), rel=0.4)
