"""Describes optimizer steps that the run has taken, for row servers, which repeat them on the rows of embeddings.

1. A worker sends its gradient of rows to all row servers before it sends its dense gradient. So when a step counts,
   every server has the gradients of that step.
2. Each request to a server names the newest steps that the worker knows of. The server applies those that it lacks, in
   their order, before it answers. So no server waits for a worker, and a dead worker's gradient counts if its dense
   gradient does.
3. A worker's new gradient replaces its last one, in a request that names the step of the last one if there was any. So
   each worker has at most one gradient that counts and is not applied, and a server lacks at most one step a worker.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from paceline.protocol.messages import Number


class AppliedStep(msgspec.Struct, frozen=True, array_like=True):
    number: Number
    weights: dict[Number, float]  # worker -> weight of its gradient in the average; empty if no gradient has counted


class RecentSteps(msgspec.Struct, frozen=True, array_like=True):
    """The last steps of an optimizer, the oldest first. ``number``: how many it has taken."""

    number: Number = 0
    steps: tuple[AppliedStep, ...] = ()

    def followed_by(self, newer: RecentSteps, most: int) -> RecentSteps:
        """Returns the last ``most`` steps of both. Of two with the same number, keeps the one that was known first."""
        steps = (*self.steps, *(step for step in newer.steps if step.number > self.number))
        return RecentSteps(max(self.number, newer.number), steps[-most:])


def steps_to_apply(applied: int, recent: RecentSteps) -> Sequence[AppliedStep] | None:
    """Returns the steps that follow step ``applied``, or None if one of them is missing."""
    steps = [step for step in recent.steps if step.number > applied]
    are_in_order = all(step.number == number for number, step in enumerate(steps, applied + 1))
    return steps if are_in_order and len(steps) == max(recent.number - applied, 0) else None
