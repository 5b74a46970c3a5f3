"""Decides from three gradients whether several workers train like a single process.

One gradient is that of a whole batch, the others are those of its two halves. If the loss is a mean over the samples,
the first gradient is the mean of the other two, and averaging the workers' gradients is correct.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

SUMS = 64  # size of a tensor's random projection: this many sums of its values, with random signs
_LEAST = 1e-4  # relative difference below which gradients are equal
_OF_NOISE = 10  # a difference between gradients counts only above this multiple of the noise

RandomSums: TypeAlias = "dict[str, list[float]]"  # name of a parameter or buffer -> random projection of a tensor
Vector: TypeAlias = "np.ndarray[Any, np.dtype[np.float64]]"


class GradientSketch(msgspec.Struct):
    """What a forked copy of the script has computed up to its optimizer step. Tensors are kept as random
    projections.
    """

    gradients: RandomSums = {}  # the gradients right after the backward pass
    stepped: RandomSums = {}  # the gradients at ``optimizer.step()``, after any changes by the script
    clipped: RandomSums = {}  # the gradients at ``clip_grad_norm_``
    written: RandomSums = {}  # parameters and buffers that the script's loop has changed before the step
    samples: float = 0.0
    counts: dict[str, float] = {}  # possible divisors of the loss, as Python expressions -> their values
    rounding: float = 0.0  # machine epsilon of the model's least precise dtype
    is_divided: bool = False  # True if the script has divided its loss by its number of samples
    mark: int = 0  # a hash of the first batch
    later: RandomSums = {}  # gradients of a second batch, used to detect state kept between batches


@dataclass(frozen=True)
class Finding:
    """How the gradient of a whole batch relates to the gradients of its two halves.

    ``kind`` is "equal" (it is their mean, weighted by samples), "sum" (their sum), "divisor" (their sum, divided by the
    whole batch's size as a constant), "weights" (a mean with other weights), "mixes" (no weighted sum fits), "changes"
    (equal until the script changed the gradients), "writes" (the script's loop sets parameters or buffers from the
    batch), "carries" (equal, but the next gradient depends on this batch) or "unknown" (gradients are not finite).
    "pads" is "mixes" with batches of unequal length.

    ``away``: relative difference from the mean over samples. ``shares``: the fitted weights of the two halves.
    ``names``: for "weights", Python expressions over the batch that yield these weights; otherwise names of parameters
    or buffers, beginning with those that differ most.
    """

    kind: str
    away: float = 0.0
    shares: tuple[float, float] = (0.5, 0.5)
    names: tuple[str, ...] = ()


def sums_of(tensor: Tensor) -> list[float]:
    """Returns a random projection of the tensor: 64 sums of its values with fixed random signs. The projection
    preserves linear relations between tensors, and approximately their norms.
    """
    tensor = tensor.detach()
    if tensor.is_sparse:  # the gradient of an embedding: a few rows
        rows, values = tensor._indices()[0], tensor._values()
        places = (rows[:, None] * values[0].numel() + torch.arange(values[0].numel())).flatten()
        signs = _signs(-(-tensor.numel() // SUMS))[places // SUMS]
        return torch.zeros(SUMS).double().index_add_(0, places % SUMS, values.flatten() * signs.double()).tolist()
    values = tensor.flatten()
    rows = nn.functional.pad(values, (0, -len(values) % SUMS)).view(-1, SUMS)
    rows = rows.double() if len(rows) < 1000 or rows.dtype == torch.float64 else rows.float()
    return (_signs(len(rows)).to(rows.dtype) @ rows).tolist()


def _signs(count: int) -> Tensor:
    return torch.randint(0, 2, (count,), generator=torch.Generator().manual_seed(0), dtype=torch.int8) * 2 - 1


def judge(
    whole: GradientSketch, first: GradientSketch, second: GradientSketch, swapped: GradientSketch | None = None
) -> Finding:
    """Compares the gradient of a batch with those of its halves. ``swapped``: the result for the same batch with its
    halves swapped. Its difference from ``whole`` measures the noise from rounding and random numbers.
    """
    names = sorted({*whole.gradients, *first.gradients, *second.gradients})
    w, a, b = (_vector(seen.gradients, names) for seen in (whole, first, second))
    if not all(np.isfinite(vector).all() for vector in (w, a, b)):
        return Finding("unknown")
    size = max(map(_norm, (w, a, b))) or 1.0
    if written := [name for name in {**first.written, **second.written} if _are_unlike(first, second, name)]:
        return Finding("writes", names=tuple(written))
    share = first.samples / (first.samples + second.samples)
    noise = 0.0 if swapped is None else _norm(_vector(swapped.gradients, names) - w) / size
    least = max(_LEAST, 8 * whole.rounding)
    limit = max(least, _OF_NOISE * noise)
    away = _norm(w - share * a - (1 - share) * b) / size
    if away <= limit:
        w, a, b = (_vector(seen.stepped, names) for seen in (whole, first, second))
        changed = _norm(w - share * a - (1 - share) * b) / (max(map(_norm, (w, a, b))) or 1.0)
        return Finding("changes", changed) if changed > limit and noise <= least else Finding("equal", away)
    used = ([seen.stepped, seen.clipped or seen.stepped] for seen in (whole, first, second))
    of_whole, of_first, of_second = (np.concatenate([_vector(sums, names) for sums in both]) for both in used)
    if _norm(of_whole - share * of_first - (1 - share) * of_second) < least * _norm(of_whole):
        return Finding("equal")  # the script averages by dividing the gradients
    (p, q), *_ = np.linalg.lstsq(np.stack([a, b], 1), w, rcond=1e-9)
    shares = float(p), float(q)
    if _norm(w - p * a - q * b) / size <= max(least, 0.01 * away):
        # Fitted factors of 1 mean a summed loss, which the script may have divided by a constant batch size.
        if max(abs(p - 1), abs(q - 1)) < 0.01:
            return Finding("divisor" if whole.is_divided else "sum", away, shares)
        if abs(p + q - 1) < 1e-3:
            return Finding("weights", away, shares, tuple(_with_share(first.counts, second.counts, shares[0])))
        if abs(p - q) > 1e-3 and min(p, q) > 0:  # for example, a loss that is a sum divided by max(1, number of labels)
            return Finding("weights", away, shares)
    left = (w - share * a - (1 - share) * b).reshape(-1, SUMS)
    ranked = sorted(zip(names, left, strict=True), key=lambda one: -_norm(one[1]))
    return Finding("mixes", away, shares, tuple(name for name, _ in ranked))


def exceeds_rounding(found: Finding, whole: GradientSketch) -> bool:
    """True if a difference is too large to come from rounding, even in a badly conditioned model."""
    return found.away > 100 * max(_LEAST, 8 * whole.rounding)


def size_of(seen: GradientSketch) -> float:
    """Returns the approximate norm of a gradient."""
    return _norm(_vector(seen.gradients, list(seen.gradients)))


def carries(first: GradientSketch, second: GradientSketch) -> bool:
    """True if the gradient of a batch depends on the batch before it, though no step has changed the parameters."""
    names = sorted(first.later.keys() & second.later.keys())
    a, b = _vector(first.later, names), _vector(second.later, names)
    return _norm(a - b) > max(_LEAST, 8 * first.rounding) * max(_norm(a), _norm(b))


def _vector(sums: RandomSums, names: Sequence[str]) -> Vector:
    return np.array([sums.get(name, [0.0] * SUMS) for name in names], dtype=np.float64).reshape(-1)


def _norm(vector: Vector) -> float:
    return float(np.linalg.norm(vector))


def _are_unlike(first: GradientSketch, second: GradientSketch, name: str) -> bool:
    a, b = _vector(first.written, [name]), _vector(second.written, [name])
    return _norm(a - b) > _LEAST * max(_norm(a), _norm(b))


def _with_share(first: dict[str, float], second: dict[str, float], share: float) -> list[str]:
    """Returns the expressions, such as a token count, by which the loss may have been divided.

    An expression qualifies if its value for the batch's first half is the fraction ``share`` of both halves' total.
    """
    totals = {name: first[name] + second[name] for name in first.keys() & second.keys()}
    return [name for name in first if totals.get(name) and abs(first[name] / totals[name] - share) < 1e-3]
