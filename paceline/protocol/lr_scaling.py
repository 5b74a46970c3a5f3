"""Decides by which factor ``--scale-lr`` multiplies the learning rates.

The average of n workers' noisy updates is shorter than one update. ``auto`` makes up for that with the *gain* of
AdaScale (Johnson et al. 2020): the mean squared norm of the updates, divided by the squared norm of their average. It
is 1 if all updates agree, and n if they are only noise. docs/design/gradient-exchange.md has the reasons.
"""

from __future__ import annotations

import math
from enum import Enum
from typing import NamedTuple

_DECAY_PER_STEP = 0.9
_MIN_DECAY = 0.5  # of a long period, whose one measurement is no more exact than a step's
# How far the factor may let SGD's local steps move the weights, as a fraction of their norm. Noisy steps add up to the
# square root of their number. ``benchmarks.final_model`` shows the effect of these numbers.
_MAX_CHANGE_PER_STEP = 0.04
_MAX_CHANGE_PER_PERIOD = 0.15
_OSCILLATION_COSINE = -0.3
_RECOVERY_PER_STEP = 0.01


class OptimizerFamily(Enum):
    SGD = "sgd"  # a step is proportional to the learning rate and to the gradients
    ADAM = "adam"  # a step is proportional to the learning rate, whatever the size of the gradients
    OTHER = "other"  # ``auto`` leaves its rate alone


class GainEstimate(NamedTuple):
    """Moving sums of the gain's numerator and denominator, and its cap. Checkpoints store them in this order."""

    mean_squared_norm: float = 0.0
    squared_norm_of_mean: float = 0.0
    cap: float = 0.0  # 0 until the factor first backs off
    direction: str = ""  # of SGD's last averaged gradient: its sketch as int8 values, in hexadecimal

    def add(self, mean_squared_norm: float, squared_norm_of_mean: float, num_steps: int) -> GainEstimate:
        """Adds the measurement of an exchange after ``num_steps`` steps. Ignores one that has overflowed."""
        if not math.isfinite(mean_squared_norm + squared_norm_of_mean):
            return self
        decay = max(_DECAY_PER_STEP**num_steps, _MIN_DECAY)
        return self._replace(
            mean_squared_norm=decay * self.mean_squared_norm + mean_squared_norm,
            squared_norm_of_mean=decay * self.squared_norm_of_mean + squared_norm_of_mean,
        )

    def back_off(self, stable_scale: float, num_steps: int, num_workers: int) -> GainEstimate:
        """Moves the cap towards ``stable_scale``: down at once, and up slowly."""
        cap = max(1.0, stable_scale)
        if self.cap:
            return self._replace(cap=min(cap, self.cap * (1 + _RECOVERY_PER_STEP * num_steps)))
        return self._replace(cap=cap) if cap < self.gain(num_workers) else self

    def gain(self, num_workers: int) -> float:
        if not self.squared_norm_of_mean:
            return 1.0
        return max(1.0, min(self.mean_squared_norm / self.squared_norm_of_mean, num_workers, self.cap or math.inf))


def stable_local_scale(scale: float, change: float, period: int) -> float:
    """Returns the highest factor for SGD's local steps. ``change``: the weights' relative change with ``scale``."""
    return scale * min(_MAX_CHANGE_PER_STEP * math.sqrt(period), _MAX_CHANGE_PER_PERIOD) / change


def stable_sync_scale(scale: float, cosine: float, num_workers: int) -> float:
    """Returns the highest learning-rate factor for SGD at ``sync``. ``cosine`` is the cosine similarity of the last two
    averaged gradients, which is negative after a step has overshot."""
    return scale / 2 if cosine < _OSCILLATION_COSINE else float(num_workers)


def choose_lr_scale(
    setting: str | float, estimate: GainEstimate, num_workers: int, family: OptimizerFamily, *, averages_gradients: bool
) -> float:
    """``setting``: the value of ``--scale-lr``."""
    if setting == "auto":
        gain = 1.0 if family is OptimizerFamily.OTHER else estimate.gain(num_workers)
        # Adam divides an averaged gradient by its size, which already gives the square root of the gain.
        return math.sqrt(gain) if family is OptimizerFamily.ADAM and averages_gradients else gain
    if isinstance(setting, str):
        return math.sqrt(num_workers) if setting == "sqrt" else float(num_workers)
    return float(setting)
