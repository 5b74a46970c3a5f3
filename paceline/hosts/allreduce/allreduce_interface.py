"""The interface of all-reduces, which average a worker's gradients with those of other workers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol


class AllReduce(Protocol):
    """Averages the gradients of one optimizer in each step."""

    @property
    def workers(self) -> Sequence[int]:
        """The workers whose gradients are averaged."""

    @property
    def is_enabled(self) -> bool:
        return True

    @property
    def has_ended(self) -> bool:
        return False

    @property
    def is_step_cancelled(self) -> bool:
        """True if a host has said that the current step will have no average."""
        return False

    def start_average(self, step: int, *, is_enabled: bool) -> None:
        """Begins step ``step``. With ``is_enabled=False``, the gradients of this step are not averaged."""

    def reduce_buckets(self, buckets: Iterable[int], *, is_final: bool = False) -> None:
        """Starts to average these buckets of gradients. ``is_final``: no gradient will change again in this step."""

    def finish_average(self, step: int, weights: Mapping[int, float]) -> bool:
        """Waits for the average of step ``step``. ``weights``: rank -> its averaging coefficient. Returns False if
        the average will not arrive, or if ``weights`` is empty. May be called again for the same step."""
        return False

    def scale_residual(self, scale: float) -> None:
        """With a codec, keeps only ``scale`` times this step's encoding error."""
        return

    def cancel_step(self) -> None:
        """Skips averaging in this step. The worker sends its own gradient to the coordinator."""

    def flush(self) -> None:
        """Blocks until the worker may overwrite its gradients."""

    def stop(self) -> None: ...
