"""Raises the learning rate from step to step, for ``paceline lr-find``."""

from __future__ import annotations

import os

from torch import optim

VARIABLE = "_PACELINE_RISING_RATE"  # environment variable: the number of steps from the lowest rate to the highest
LOWEST, HIGHEST = 1e-6, 10.0


def rate_at(step: int, steps: int) -> float:
    """Returns the learning rate for ``step`` (counted from 0) of an exponential sweep over ``steps`` steps."""
    return float(LOWEST * (HIGHEST / LOWEST) ** (step / max(steps - 1, 1)))


class RisingRate:
    def __init__(self) -> None:
        self._steps = int(os.environ.get(VARIABLE, "0"))
        self._first: list[float] = []  # each parameter group's original learning rate

    def set(self, optimizer: optim.Optimizer, step: int) -> None:
        """Sets the next step's learning rate during ``paceline lr-find``; otherwise does nothing.

        The parameter groups keep the ratios between their learning rates.
        """
        if not self._steps:
            return
        groups = optimizer.param_groups
        self._first = self._first or [float(group.get("initial_lr", group["lr"])) for group in groups]
        for group, first in zip(groups, self._first, strict=False):
            group["lr"] = rate_at(step, self._steps) * (first / self._first[0] if self._first[0] else 1.0)
