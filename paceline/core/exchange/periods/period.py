"""The interface between a wrapped optimizer and the paces with local steps.

    step, step, ... (the script's own optimizer) --end--> an update in the gradient buffer --> the usual exchange

The rest of paceline sends the update as it sends a gradient, and does not know what it consists of.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Protocol

from paceline.core.exchange.replica import ParameterReplica
from paceline.core.exchange.shards import SKIP_GRADIENT_WEIGHT
from paceline.core.exchange.synchronizer import ACTION_CONTINUE, ACTION_STOP, PushMetadata

_NO_STEPS = PushMetadata(SKIP_GRADIENT_WEIGHT, (0.0, 0.0), ACTION_CONTINUE, num_local_steps=0)


class ReplicaOwner(Protocol):
    replica: ParameterReplica  # a remote worker gets a new one when it joins or leaves an all-reduce


class Period:
    """Counts one optimizer's local steps. Subclasses take the steps and write their update.

    The base class serves the paces that send each gradient at once: their period never has a step.
    """

    takes_local_steps = False
    has_lost_param_edits = False  # True if the script has changed parameters in a way that no update carries

    def __init__(self, owner: ReplicaOwner, length: int) -> None:
        self._owner = owner
        self._length = length
        self.num_doublings = 0  # how often ``--adapt pace`` has doubled the length
        self.original_step: Callable[[], Any] = lambda: None  # ``optimizer.step`` before run.wrap replaced it
        self._totals = _NO_STEPS

    @property
    def num_steps(self) -> int:
        """The number of local steps since the last synchronization."""
        return self._totals.num_local_steps

    def step(self, push: PushMetadata) -> bool:
        """Takes a local step, and returns True if the period must end now. A negative ``push.weight`` means that the
        gradient must not be used: the parameters stay unchanged."""
        totals = self._totals
        if push.weight >= 0:
            self.original_step()
        self._totals = PushMetadata(
            totals.weight if push.weight < 0 else max(totals.weight, 0.0) + push.weight,
            push.loss_sum_and_samples,
            max(totals.action_after_step, push.action_after_step),
            totals.num_local_steps + 1,
            push.data_position,
        )
        return self.num_steps >= self._length << self.num_doublings

    def end(self) -> PushMetadata:
        """Completes the update in the gradient buffer, returns its metadata, and begins the next period."""
        totals, self._totals = self._totals, _NO_STEPS
        return totals

    def discard(self) -> None:
        """Begins the next period without an update."""
        self._totals = _NO_STEPS

    def request_stop(self) -> None:
        """Makes the next synchronization the run's last."""
        self._totals = replace(self._totals, action_after_step=ACTION_STOP)

    def after_pull(self) -> None:
        """Called when the shared parameters have been copied into the script's model."""

    def state_dict(self) -> dict[str, Any]:
        """Returns a copy of all that a resume needs to continue this period."""
        samples = None if self._totals.weight < 0 else self._totals.weight
        return {"steps": self.num_steps, "samples": samples, "loss": self._totals.loss_sum_and_samples}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        weight = SKIP_GRADIENT_WEIGHT if state["samples"] is None else state["samples"]
        self._totals = PushMetadata(weight, state["loss"], ACTION_CONTINUE, state["steps"])
