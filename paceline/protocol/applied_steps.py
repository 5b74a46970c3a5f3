"""Describes the run's optimizer steps to the *row servers*, the processes that hold the rows of embedding tables. These
servers apply the same steps to their rows.

1. A worker sends its embedding gradient to all row servers before it sends its dense gradient. So when a step is taken,
   every server already has the gradients of that step.
2. Each request to a server lists the newest steps that the worker knows of. The server applies the missing steps in
   order before it answers. So no server waits for a worker, and a dead worker's embedding gradient is used exactly if
   its dense gradient is.
3. A worker's new gradient replaces its previous one. The same request lists the step that used the previous gradient,
   if any. So a server has at most one unapplied step for each worker.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from paceline.protocol.messages import Number


class AppliedStep(msgspec.Struct, frozen=True, array_like=True):
    number: Number
    weights: dict[Number, float]  # worker -> weight of its gradient in the average; empty if the step used no gradient


class RecentSteps(msgspec.Struct, frozen=True, array_like=True):
    """An optimizer's last steps, the oldest first. ``number``: how many steps the optimizer has taken in all."""

    number: Number = 0
    steps: tuple[AppliedStep, ...] = ()

    def followed_by(self, newer: RecentSteps, most: int) -> RecentSteps:
        """Returns these steps followed by the later steps in ``newer``, but only the last ``most`` of them."""
        steps = (*self.steps, *(step for step in newer.steps if step.number > self.number))
        return RecentSteps(max(self.number, newer.number), steps[-most:])


def steps_to_apply(applied: int, recent: RecentSteps) -> Sequence[AppliedStep] | None:
    """Returns the steps that follow step ``applied``, or None if one of them is missing."""
    steps = [step for step in recent.steps if step.number > applied]
    are_in_order = all(step.number == number for number, step in enumerate(steps, applied + 1))
    return steps if are_in_order and len(steps) == max(recent.number - applied, 0) else None
