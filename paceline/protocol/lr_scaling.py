"""Decides by which factor ``--scale-lr`` multiplies the learning rates.

The average of n workers' noisy updates is shorter than one update. ``auto`` makes up for that with the *gain* of
AdaScale (Johnson et al. 2020): the mean squared norm of the updates, divided by the squared norm of their average. It
is 1 if all updates agree, and n if they are only noise. docs/design/gradient-exchange.md has the reasons.
"""

from __future__ import annotations

import math
from typing import NamedTuple

_DECAY_PER_STEP = 0.9
_MIN_DECAY = 0.5  # of a long period, whose one measurement is no more exact than a step's


class GainEstimate(NamedTuple):
    """Moving sums of the gain's numerator and denominator."""

    mean_squared_norm: float = 0.0
    squared_norm_of_mean: float = 0.0

    def add(self, measured: GainEstimate, num_steps: int) -> GainEstimate:
        """Adds the measurement of an exchange after ``num_steps`` steps. Ignores one that has overflowed."""
        if not math.isfinite(sum(measured)):
            return self
        decay = max(_DECAY_PER_STEP**num_steps, _MIN_DECAY)
        return GainEstimate(*(decay * old + new for old, new in zip(self, measured, strict=True)))

    def gain(self, num_workers: int) -> float:
        if not self.squared_norm_of_mean:
            return 1.0
        return max(1.0, min(self.mean_squared_norm / self.squared_norm_of_mean, num_workers))


def choose_lr_scale(setting: str | float, estimate: GainEstimate, num_workers: int, *, is_normalized: bool) -> float:
    """``setting``: the value of ``--scale-lr``. ``is_normalized``: True if the optimizer divides the average by its
    size, as Adam does at ``sync``. That already gives the square root of the gain."""
    if setting == "auto":
        return math.sqrt(estimate.gain(num_workers)) if is_normalized else estimate.gain(num_workers)
    if isinstance(setting, str):
        return math.sqrt(num_workers) if setting == "sqrt" else float(num_workers)
    return float(setting)
