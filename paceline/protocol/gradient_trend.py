"""Decides from the gradient norms of the layers when to warn that they vanish or explode.

The norms of single steps are noisy, so a line is fitted to the logarithms of the last few and extrapolated.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import median
from typing import NamedTuple

LOOKS = 5  # number of gradient norm measurements that a trend is fitted to; it is extrapolated by the same number
# A gradient explodes if its norm is GROWN times the model's usual norm, and is predicted to reach EXPLODED times.
GROWN, EXPLODED = 10.0, 1000.0
# A gradient vanishes if its norm, divided by the largest layer's, is below SMALL and predicted to fall below VANISHED.
SMALL, VANISHED = 1e-4, 1e-6
_TINY, _HUGE = 1e-30, 1e30


class Danger(NamedTuple):
    """A layer whose gradient is about to "vanish" or "explode" (``kind``). ``ratio``: its norm, divided by the largest
    layer's norm (vanish) or by the model's usual norm (explode)."""

    layer: str
    kind: str
    ratio: float


def danger(looks: Sequence[Mapping[str, float | None]]) -> Danger | None:
    """Returns the layer whose gradient is about to vanish or explode, the worst one if there are several.

    ``looks``: the norm of each layer at all measurements so far, the newest last. None stands for infinity. To vanish,
    a gradient must become tiny compared with other layers, since all gradients shrink when a model converges. To
    explode, it must far exceed the whole model's usual norm, since a layer that begins with zeros may grow a lot.
    """
    if len(looks) < LOOKS:
        return None
    largest = [max(map(_bounded, look.values()), default=_TINY) for look in looks]
    usual, recent = median(largest), list(looks)[-LOOKS:]
    found = []
    for layer in looks[-1]:
        if not all(layer in look for look in recent):
            continue
        norms = [_bounded(look[layer]) for look in recent]
        now, soon = _extended([norm / usual for norm in norms])
        if now >= GROWN and soon >= EXPLODED:
            found.append((soon, Danger(layer, "explode", now)))
        now, soon = _extended([norm / most for norm, most in zip(norms, largest[-LOOKS:], strict=True)])
        if now <= SMALL and soon <= VANISHED:
            found.append((1 / soon, Danger(layer, "vanish", now)))
    return max(found, default=(0.0, None))[1]


def _bounded(norm: float | None) -> float:
    return _HUGE if norm is None else min(max(norm, _TINY), _HUGE)


def _extended(values: Sequence[float]) -> tuple[float, float]:
    """Fits an exponential curve to ``values``. Returns the fitted last value, and the prediction for ``len(values)``
    measurements later."""
    logs, middle = [math.log(value) for value in values], (len(values) - 1) / 2
    slope = sum((place - middle) * log for place, log in enumerate(logs)) / sum(
        (place - middle) ** 2 for place in range(len(logs))
    )
    now = sum(logs) / len(logs) + slope * middle
    return math.exp(now), math.exp(min(now + slope * len(values), 300.0))
