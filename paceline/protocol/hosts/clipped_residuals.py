"""Decides how much of a codec's residual to keep if the script has clipped a gradient after it was encoded.

The residual has the scale of the unclipped gradient. That is right while all steps are clipped alike, since the next
step's clipping scales the residual too. The residual of a spike, however, would outweigh the next gradients.
"""

from __future__ import annotations

from collections import deque

_NUM_RECENT_STEPS = 16
_SPIKE_RATIO = 0.5


class ResidualScaler:
    def __init__(self) -> None:
        self._recent_clip_coefs = deque([1.0], maxlen=_NUM_RECENT_STEPS)

    def scale_after_step(self, clip_coef: float) -> float:
        """Returns the factor for the residual of a step whose gradient was multiplied by ``clip_coef``, above 0."""
        ratio = clip_coef / max(self._recent_clip_coefs)
        self._recent_clip_coefs.append(clip_coef)
        return ratio if ratio < _SPIKE_RATIO else 1.0
