"""Takes H local optimizer steps between two synchronizations, for ``--pace local:H`` and ``async:H``.

A worker updates its own copy of the parameters with its own optimizer. Then it sends the difference to the shared
parameters (local: Stich 2019, Douillard et al. 2023), or the sum of its gradients (async: Downpour, Dean et al. 2012).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from paceline.core.exchange.replica import Replica
from paceline.core.exchange.synchronizer import GO_ON, PushMetadata
from paceline.paces import Pace

_LOOKS = 100  # number of initial local steps in which the script is checked for modifying parameters


class InnerOptimizer:
    """Takes local optimizer steps, and writes their result for the other workers after each ``every`` steps.

    If ``sums`` is True, the result is the sum of the gradients; otherwise it is the shared parameters minus the
    worker's own. Each increment of the attribute ``doublings`` doubles the interval.
    """

    def __init__(self, replica: Replica, every: int, *, sums: bool) -> None:
        self._replica, self._every, self._sums = replica, every, sums
        self.own_step: Callable[[], Any] = lambda: None  # ``optimizer.step`` before run.wrap replaced it
        self.doublings = 0
        self._void = True
        self._weight, self._loss, self._then, self._place = 0.0, (0.0, 0.0), GO_ON, (0, 0)
        self.steps = 0
        self._looks = _LOOKS if sums else 0  # steps left in which to check whether the script changes parameters
        self._fingerprint: list[float] | None = None  # norms of the parameters after the last local step
        # True if the script has modified parameters between steps; such changes are never sent.
        self.has_lost_edits = False

    def step_locally(self, push: PushMetadata) -> bool:
        """Takes one local step. Returns True if the result must be sent now. A negative ``push.weight`` means that the
        gradient was not finite: the parameters stay unchanged."""
        if self._looks:
            self._looks -= 1
            self.has_lost_edits = self._fingerprint not in (None, self._replica.fingerprint())
        if push.weight >= 0:
            if self._sums:
                self._replica.add_gradients(first=self._void)
            self.own_step()
            self._void = False
        self.note_parameters()
        self.steps += 1
        self._weight += max(push.weight, 0.0)
        self._loss, self._place = push.loss, push.place
        self._then = max(self._then, push.then)
        return self.steps >= self._every << self.doublings

    def note_parameters(self) -> None:
        """Stores the parameters' norms, to notice changes by the script."""
        self._fingerprint = self._replica.fingerprint() if self._looks else None

    def write_period(self) -> PushMetadata:
        """Writes the result of the local steps to shared memory, and returns its metadata (weight, loss, steps)."""
        if not self._sums:
            self._replica.write_difference()
        push = PushMetadata(-1.0 if self._void else self._weight, self._loss, self._then, self.steps, self._place)
        self.begin_period()
        return push

    def begin_period(self) -> None:
        self._void, self._weight, self._loss, self._then, self.steps = True, 0.0, (0.0, 0.0), GO_ON, 0

    def brought(self) -> bool:
        """Starts a new sum of gradients. Returns True if the previous sum included any gradient."""
        was, self._void = not self._void, True
        return was


def make_inner(replica: Replica, pace: Pace) -> InnerOptimizer | None:
    return (
        None if pace.sends_gradients else InnerOptimizer(replica, pace.local_steps, sums=not pace.averages_parameters)
    )
