"""The arithmetic of ``benchmarks.time_to_loss`` and ``benchmarks.final_model``, as pure functions."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from itertools import pairwise

_MAX_MOVES = 10


def search_lr(loss_at: Callable[[float], float], lr: float) -> float:
    """Returns a learning rate that is no worse than its half and its double. A diverged run's loss is infinite."""
    for _ in range(_MAX_MOVES):
        if math.isfinite(loss_at(lr)) and loss_at(2 * lr) < loss_at(lr):
            lr *= 2
        elif math.isinf(loss_at(lr)) or loss_at(lr / 2) < loss_at(lr):
            lr /= 2
        else:
            return lr
    raise ArithmeticError(f"the search for a learning rate has reached {lr:g} without finding a best one")


def steps_to_reach(loss: float, loss_after: Callable[[int], float], num_steps: int) -> float:
    """Halves or doubles ``num_steps`` until two runs enclose the loss, and interpolates the logarithm of the steps.
    Returns 0 for a loss that is worse than that of one step."""
    shorter = longer = num_steps
    while loss_after(longer) > loss:
        if longer >= 4 * num_steps:
            raise ArithmeticError(f"one machine does not reach a loss of {loss:.3f} in {longer} steps")
        shorter, longer = longer, 2 * longer
    while loss_after(shorter) < loss:
        if shorter == 1:
            return 0.0
        shorter, longer = shorter // 2, shorter
    if shorter == longer:
        return shorter
    if math.isinf(loss_after(shorter)):
        raise ArithmeticError(f"one machine has diverged in {shorter} steps")
    fraction = (loss_after(shorter) - loss) / (loss_after(shorter) - loss_after(longer))
    return shorter * math.pow(longer / shorter, fraction)


def interpolate_fraction(loss_by_fraction: Mapping[float, float], loss: float) -> float:
    """Returns the fraction of the samples that gives this loss. The loss is taken as linear in the fraction's logarithm
    between two points, and beyond the outermost ones."""
    pairs = list(pairwise(sorted(loss_by_fraction.items(), reverse=True)))
    if not all(longer[1] < shorter[1] for longer, shorter in pairs):
        raise ArithmeticError(f"one machine's loss does not fall with more samples: {loss_by_fraction}")
    (longer, lower), (shorter, higher) = next((pair for pair in pairs if loss <= pair[1][1]), pairs[-1])
    return longer * math.pow(shorter / longer, (loss - lower) / (higher - lower))


def all_reduce_bits(size_bytes: int, num_hosts: int) -> float:
    """Returns what each host sends, without headers."""
    return 8 * size_bytes * 2 * (num_hosts - 1) / num_hosts
