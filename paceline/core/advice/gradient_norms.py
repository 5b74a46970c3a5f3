"""Measures the gradient norm of each layer, for ``--watch-gradients``."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Protocol

from torch import nn

from paceline.core.exchange.norms import norms_of, rows_of
from paceline.core.params.flat_layout import is_remote
from paceline.core.steps.metrics import GRADIENT


class HasParameters(Protocol):
    @property
    def parameters(self) -> Sequence[nn.Parameter]: ...

    @property
    def spec(self) -> Any: ...  # the optimizer's description, which includes the parameters' names


class GradientNorms:
    """Measures each layer's gradient norm once in ``every`` steps; never if ``every`` is None."""

    def __init__(self, every: int | None) -> None:
        self._every, self._last = every, -1

    def measured(self, step: int, dist_optimizer: HasParameters) -> dict[str, float]:
        """Returns this worker's gradient norm for each layer, by metric name; {} if no measurement is due.

        All parameters of a module count as one layer, since a bias alone may have no gradient, as before a
        normalisation.
        """
        if self._every is None or step // self._every == self._last:
            return {}
        self._last = step // self._every
        names = [entry.name for entry in dist_optimizer.spec.table.entries]
        there = [(name, p.grad) for name, p in zip(names, dist_optimizer.parameters, strict=True) if not is_remote(p)]
        given = {name: gradient for name, gradient in there if gradient is not None}
        squares: dict[str, float] = {}
        if given:
            for name, norm in zip(given, norms_of([rows_of(g) for g in given.values()], 2.0).tolist(), strict=True):
                layer = GRADIENT + (name.rpartition(".")[0] or name)
                squares[layer] = squares.get(layer, 0.0) + norm**2
        return {layer: math.sqrt(square) for layer, square in squares.items()}
