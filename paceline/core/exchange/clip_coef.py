"""Avoids sending gradients twice when a script clips them (between GPUs and between hosts).

Gradients are sent once to compute their global norm. If the script has only clipped them since, the optimizer step
sends just the clipping factor.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch


class ClippingFactor:
    """Remembers how the script has clipped its gradients after they were sent to compute their norm.

    The callback ``is_scaled_by(factor)`` must return True if each gradient equals the sent one times ``factor``.
    ``factor`` is None if the script has not clipped.
    """

    def __init__(self, is_scaled_by: Callable[[torch.Tensor | None], bool]) -> None:
        self._is_scaled_by = is_scaled_by
        self._is_sent = False
        self._factor: torch.Tensor | None = None

    def measured(self, *, usable: bool) -> None:
        """Called after the gradients were sent to compute their norm. ``usable``: the optimizer step may reuse them."""
        self._is_sent, self._factor = usable, None

    def clipped(self, factor: torch.Tensor) -> None:
        """Records that gradient clipping has multiplied the script's gradients by ``factor``."""
        self._factor = factor

    def find(self) -> float | None:
        """Returns the clipping factor to apply to the gradients already sent, or None if they must be sent again."""
        if not self._is_sent:
            return None
        factor = 1.0 if self._factor is None else float(self._factor)
        return factor if 0 < factor < math.inf and self._is_scaled_by(self._factor) else None

    def forget(self) -> None:
        self._is_sent, self._factor = False, None
