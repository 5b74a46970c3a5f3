"""Takes H local optimizer steps between two synchronizations, for ``--pace local:H`` and ``async:H``.

A worker updates its own copy of the parameters with its own optimizer. Then it sends the difference between its copy
and the shared parameters (local: Stich 2019, Douillard et al. 2023), or the sum of its gradients (async: Downpour, Dean
et al. 2012).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from paceline.core.exchange.replica import ParameterReplica
from paceline.core.exchange.synchronizer import ACTION_CONTINUE, ACTION_STOP, PushMetadata
from paceline.paces import Pace

# Number of initial local steps in which the script is checked for modifying parameters.
_NUM_PARAM_EDIT_CHECK_STEPS = 100


class InnerOptimizer:
    """Takes local optimizer steps, and writes their result for the other workers after each ``period_steps`` steps.

    If ``sums_gradients`` is True, the result is the sum of the gradients; otherwise it is the shared parameters minus
    the worker's own. Each increment of the attribute ``num_sync_period_doublings`` doubles the interval.
    """

    def __init__(self, replica: ParameterReplica, period_steps: int, *, sums_gradients: bool) -> None:
        self._replica = replica
        self._local_steps_per_sync = period_steps
        self._sums_gradients = sums_gradients
        self.original_step: Callable[[], Any] = lambda: None  # ``optimizer.step`` before run.wrap replaced it
        self.num_sync_period_doublings = 0
        self._has_no_valid_gradient = True
        self._total_sample_weight = 0.0
        self._loss_sum_and_samples = (0.0, 0.0)
        self._action_after_step = ACTION_CONTINUE
        self._data_position = (0, 0)
        self.steps_since_sync = 0
        # Only the first steps check whether the script modifies parameters outside ``optimizer.step()``.
        self._param_edit_checks_left = _NUM_PARAM_EDIT_CHECK_STEPS if sums_gradients else 0
        self._parameter_norms: list[float] | None = None  # norms of the parameters after the last local step
        # True if the script has modified parameters between steps; such changes are never sent.
        self.has_lost_param_edits = False

    def step_locally(self, push: PushMetadata) -> bool:
        """Takes one local step. Returns True if the result must be sent now. A negative ``push.weight`` means that the
        gradient was not finite: the parameters stay unchanged."""
        if self._param_edit_checks_left:
            self._param_edit_checks_left -= 1
            self.has_lost_param_edits = self._parameter_norms not in (None, self._replica.parameter_norms())
        if push.weight >= 0:
            if self._sums_gradients:
                self._replica.accumulate_gradients(is_first=self._has_no_valid_gradient)
            self.original_step()
            self._has_no_valid_gradient = False
        self.record_parameter_norms()
        self.steps_since_sync += 1
        self._total_sample_weight += max(push.weight, 0.0)
        self._loss_sum_and_samples = push.loss_sum_and_samples
        self._data_position = push.data_position
        self._action_after_step = max(self._action_after_step, push.action_after_step)
        return self.steps_since_sync >= self._local_steps_per_sync << self.num_sync_period_doublings

    def record_parameter_norms(self) -> None:
        """Stores the parameters' norms, to notice changes by the script."""
        self._parameter_norms = self._replica.parameter_norms() if self._param_edit_checks_left else None

    def write_local_steps_result(self) -> PushMetadata:
        """Writes the result of the local steps to shared memory, and returns its metadata (weight, loss, steps)."""
        if not self._sums_gradients:
            self._replica.write_outer_gradient()
        push = PushMetadata(
            -1.0 if self._has_no_valid_gradient else self._total_sample_weight,
            self._loss_sum_and_samples,
            self._action_after_step,
            self.steps_since_sync,
            self._data_position,
        )
        self.reset_for_next_sync_period()
        return push

    def request_stop(self) -> None:
        """Makes the next synchronization the run's last."""
        self._action_after_step = ACTION_STOP

    def state_dict(self) -> dict[str, Any]:
        """Returns the progress of this period of ``local:H``, with a copy of the worker's own parameters."""
        named = zip(self._replica.parameter_names, self._replica.parameters, strict=True)
        return {
            "steps": self.steps_since_sync,
            "samples": None if self._has_no_valid_gradient else self._total_sample_weight,
            "loss": self._loss_sum_and_samples,
            "weights": {name: parameter.detach().to("cpu", copy=True) for name, parameter in named},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.steps_since_sync = state["steps"]
        self._has_no_valid_gradient = state["samples"] is None
        self._total_sample_weight = state["samples"] or 0.0
        self._loss_sum_and_samples = state["loss"]
        with torch.no_grad():
            for name, parameter in zip(self._replica.parameter_names, self._replica.parameters, strict=True):
                parameter.copy_(state["weights"].get(name, parameter))

    def reset_for_next_sync_period(self) -> None:
        self._has_no_valid_gradient = True
        self._total_sample_weight = 0.0
        self._loss_sum_and_samples = (0.0, 0.0)
        self._action_after_step = ACTION_CONTINUE
        self.steps_since_sync = 0

    def reset_gradient_sum(self) -> bool:
        """Starts a new sum of gradients. Returns True if the previous sum included any gradient."""
        had_gradient = not self._has_no_valid_gradient
        self._has_no_valid_gradient = True
        return had_gradient


def make_inner_optimizer(replica: ParameterReplica, pace: Pace) -> InnerOptimizer | None:
    return (
        None
        if pace.sends_gradients
        else InnerOptimizer(replica, pace.local_steps, sums_gradients=not pace.averages_parameters)
    )
