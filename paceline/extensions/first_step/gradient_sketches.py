"""Decides from three gradients whether several workers train like a single process.

One gradient is that of a whole batch, the others are those of its two halves. If the loss is a mean over the samples,
the first gradient is the mean of the other two, and averaging the workers' gradients is correct.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

PROJECTION_SIZE = 64  # a tensor's random projection consists of this many randomly signed sums of its values
_RELATIVE_TOLERANCE = 1e-4  # relative difference below which gradients are equal
_NOISE_MARGIN_FACTOR = 10  # a difference between gradients counts only above this multiple of the noise

# Name of a parameter or buffer -> random projection of a tensor.
type ProjectionsByName = dict[str, list[float]]
type Vector = np.ndarray[Any, np.dtype[np.float64]]


class GradientSketch(msgspec.Struct):
    """What a forked copy of the script has computed up to its optimizer step. Tensors are kept as random
    projections.
    """

    grads_after_backward: ProjectionsByName = {}
    grads_at_step: ProjectionsByName = {}  # the gradients at ``optimizer.step()``, after any changes by the script
    grads_at_clip: ProjectionsByName = {}  # the gradients at ``clip_grad_norm_``
    # Parameters and buffers that the script's loop has changed before the step.
    modified_tensors: ProjectionsByName = {}
    num_samples: float = 0.0
    num_batches: int = 0  # including those that the script has skipped
    candidate_divisors: dict[str, float] = {}  # possible divisors of the loss, as Python expressions -> their values
    dtype_epsilon: float = 0.0  # machine epsilon of the model's least precise dtype
    is_loss_divided_by_samples: bool = False  # True if the script has divided its loss by its number of samples
    has_class_weights: bool = False
    batch_fingerprint: int = 0  # a hash of the first batch
    # Gradients of a second batch, used to detect state kept between batches.
    grads_at_second_step: ProjectionsByName = {}


@dataclass(frozen=True)
class WholeVsHalvesComparison:
    """How the gradient of a whole batch relates to the gradients of its two halves.

    ``kind`` is "equal" (it is their mean, weighted by samples), "sum" (their sum), "divisor" (their sum, divided by the
    whole batch's size as a constant), "weights" (a mean with other weights), "mixes" (no weighted sum fits), "changes"
    (equal until the script changed the gradients), "writes" (the script's loop sets parameters or buffers from the
    batch), "carries" (equal, but the next gradient depends on this batch) or "unknown" (gradients are not finite, or
    are of other batches). "pads" is "mixes" with batches of unequal length.

    ``relative_difference``: relative difference from the mean over samples. ``fitted_half_batch_weights``: the fitted
    weights of the two halves. ``suspect_names``: for "weights", Python expressions over the batch that yield these
    weights; otherwise names of parameters or buffers, beginning with those that differ most.
    """

    kind: str
    relative_difference: float = 0.0
    fitted_half_batch_weights: tuple[float, float] = (0.5, 0.5)
    suspect_names: tuple[str, ...] = ()


def random_projection(tensor: Tensor) -> list[float]:
    """Returns a random projection of the tensor: 64 sums of its values with fixed random signs. The projection
    preserves linear relations between tensors, and approximately their norms.
    """
    tensor = tensor.detach()
    if tensor.is_sparse:  # the gradient of an embedding: a few rows
        rows = tensor._indices()[0]
        values = tensor._values()
        flat_indices = (
            rows[:, None] * values[0].numel() + torch.arange(values[0].numel(), device=rows.device)
        ).flatten()
        signs = _random_signs(-(-tensor.numel() // PROJECTION_SIZE))[flat_indices // PROJECTION_SIZE]
        return (
            torch.zeros(PROJECTION_SIZE, dtype=torch.float64, device="cpu")
            .index_add_(0, flat_indices % PROJECTION_SIZE, values.flatten() * signs.double())
            .tolist()
        )
    values = tensor.flatten()
    padding = -len(values) % PROJECTION_SIZE
    rows = (nn.functional.pad(values, (0, padding)) if padding else values.contiguous()).view(-1, PROJECTION_SIZE)
    rows = rows.double() if len(rows) < 1000 or rows.dtype == torch.float64 else rows.float()
    return (_random_signs(len(rows)).to(rows.dtype) @ rows).tolist()


def _random_signs(count: int) -> Tensor:
    return (
        torch.randint(0, 2, (count,), generator=torch.Generator().manual_seed(0), dtype=torch.int8, device="cpu") * 2
        - 1
    )


def compare_whole_to_halves(
    full_batch: GradientSketch, first: GradientSketch, second: GradientSketch, swapped: GradientSketch | None = None
) -> WholeVsHalvesComparison:
    """Compares the gradient of a batch with those of its halves. ``swapped``: the result for the same batch with its
    halves swapped. Its difference from ``full_batch`` measures the noise from rounding and random numbers.
    """
    names = sorted({*full_batch.grads_after_backward, *first.grads_after_backward, *second.grads_after_backward})
    w, a, b = (_concatenate_projections(sketch.grads_after_backward, names) for sketch in (full_batch, first, second))
    if not all(np.isfinite(vector).all() for vector in (w, a, b)) or not (
        full_batch.num_batches == first.num_batches == second.num_batches
    ):
        return WholeVsHalvesComparison("unknown")
    size = max(map(_norm, (w, a, b))) or 1.0
    if written := [
        name
        for name in {**first.modified_tensors, **second.modified_tensors}
        if _modified_values_differ(first, second, name)
    ]:
        return WholeVsHalvesComparison("writes", suspect_names=tuple(written))
    first_fraction = first.num_samples / (first.num_samples + second.num_samples)
    noise = 0.0 if swapped is None else _norm(_concatenate_projections(swapped.grads_after_backward, names) - w) / size
    tolerance = max(_RELATIVE_TOLERANCE, 8 * full_batch.dtype_epsilon)
    limit = max(tolerance, _NOISE_MARGIN_FACTOR * noise)
    difference = _norm(w - first_fraction * a - (1 - first_fraction) * b) / size
    if difference <= limit:
        # From the first norm on, the script has the average, or a norm of it.
        own = (sketch.grads_at_step | sketch.grads_at_clip for sketch in (full_batch, first, second))
        w, a, b = (_concatenate_projections(projections, names) for projections in own)
        changed = _norm(w - first_fraction * a - (1 - first_fraction) * b) / (max(map(_norm, (w, a, b))) or 1.0)
        return (
            WholeVsHalvesComparison("changes", changed)
            if changed > limit and noise <= tolerance
            else WholeVsHalvesComparison("equal", difference)
        )
    used = (
        [sketch.grads_at_step, sketch.grads_at_clip or sketch.grads_at_step] for sketch in (full_batch, first, second)
    )
    of_whole, of_first, of_second = (
        np.concatenate([_concatenate_projections(projections, names) for projections in both]) for both in used
    )
    if _norm(of_whole - first_fraction * of_first - (1 - first_fraction) * of_second) < tolerance * _norm(of_whole):
        return WholeVsHalvesComparison("equal")  # the script averages by dividing the gradients
    (p, q), *_ = np.linalg.lstsq(np.stack([a, b], 1), w, rcond=1e-9)
    half_weights = float(p), float(q)
    if _norm(w - p * a - q * b) / size <= max(tolerance, 0.01 * difference):
        # Fitted factors of 1 mean a summed loss, which the script may have divided by a constant batch size.
        if max(abs(p - 1), abs(q - 1)) < 0.01:
            return WholeVsHalvesComparison(
                "divisor" if full_batch.is_loss_divided_by_samples else "sum", difference, half_weights
            )
        if abs(p + q - 1) < 1e-3:
            return WholeVsHalvesComparison(
                "weights",
                difference,
                half_weights,
                tuple(
                    _divisors_matching_fraction(first.candidate_divisors, second.candidate_divisors, half_weights[0])
                ),
            )
        if abs(p - q) > 1e-3 and min(p, q) > 0:  # for example, a loss that is a sum divided by max(1, number of labels)
            return WholeVsHalvesComparison("weights", difference, half_weights)
    residual = (w - first_fraction * a - (1 - first_fraction) * b).reshape(-1, PROJECTION_SIZE)
    ranked = sorted(zip(names, residual, strict=True), key=lambda pair: -_norm(pair[1]))
    return WholeVsHalvesComparison("mixes", difference, half_weights, tuple(name for name, _ in ranked))


def exceeds_rounding_error(relation: WholeVsHalvesComparison, full_batch: GradientSketch) -> bool:
    """True if a difference is too large to come from rounding, even in an ill-conditioned model."""
    return relation.relative_difference > 100 * max(_RELATIVE_TOLERANCE, 8 * full_batch.dtype_epsilon)


def approximate_gradient_norm(sketch: GradientSketch) -> float:
    return _norm(_concatenate_projections(sketch.grads_after_backward, list(sketch.grads_after_backward)))


def depends_on_previous_batch(first: GradientSketch, second: GradientSketch) -> bool:
    """True if the gradient of a batch depends on the batch before it, though no step has changed the parameters."""
    names = sorted(first.grads_at_second_step.keys() & second.grads_at_second_step.keys())
    a = _concatenate_projections(first.grads_at_second_step, names)
    b = _concatenate_projections(second.grads_at_second_step, names)
    return _norm(a - b) > max(_RELATIVE_TOLERANCE, 8 * first.dtype_epsilon) * max(_norm(a), _norm(b))


def _concatenate_projections(projections: ProjectionsByName, names: Sequence[str]) -> Vector:
    return np.array([projections.get(name, [0.0] * PROJECTION_SIZE) for name in names], dtype=np.float64).reshape(-1)


def _norm(vector: Vector) -> float:
    return float(np.linalg.norm(vector))


def _modified_values_differ(first: GradientSketch, second: GradientSketch, name: str) -> bool:
    a = _concatenate_projections(first.modified_tensors, [name])
    b = _concatenate_projections(second.modified_tensors, [name])
    return _norm(a - b) > _RELATIVE_TOLERANCE * max(_norm(a), _norm(b))


def _divisors_matching_fraction(first: dict[str, float], second: dict[str, float], first_fraction: float) -> list[str]:
    """Returns the expressions, such as a token count, by which the loss may have been divided.

    An expression qualifies if the batch's first half contributes ``first_fraction`` of the expression's total value.
    """
    totals = {name: first[name] + second[name] for name in first.keys() & second.keys()}
    return [name for name in first if totals.get(name) and abs(first[name] / totals[name] - first_fraction) < 1e-3]
