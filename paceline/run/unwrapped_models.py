"""Refuses a second model that trains on the worker's own batches, but that the script has not wrapped.

Such a model keeps its weights from one step of the run to the next. A copy in meta-learning does not, since the script
resets it, and neither does an input that is optimized for one batch.
"""

from __future__ import annotations

from dataclasses import dataclass
from weakref import WeakKeyDictionary

from torch import Tensor, nn, optim
from torch._compile import _disable_dynamo  # this import does not load torch's compiler

from paceline.core.params.master_weights import sample_values
from paceline.core.steps.call_site import script_call_site
from paceline.errors import ConfigError


@dataclass
class _Update:
    """Some values of one parameter, around an optimizer's latest step."""

    parameter: nn.Parameter
    before: Tensor
    after: Tensor | None = None

    def is_kept(self) -> bool:
        """True if the parameter still has most of the values that the step has changed."""
        now = sample_values(self.parameter)
        if self.after is None or not self.before.shape == self.after.shape == now.shape:
            return False
        is_changed = self.after != self.before
        return bool(2 * (is_changed & (now == self.after)).sum() > is_changed.sum())


class UnwrappedModelCheck:
    def __init__(self) -> None:
        self._last_step_by_optimizer = WeakKeyDictionary[optim.Optimizer, int]()
        self._update_by_optimizer = WeakKeyDictionary[optim.Optimizer, _Update]()

    def before_step(self, optimizer: optim.Optimizer, num_steps: int) -> None:
        """Raises ConfigError. ``optimizer`` has no parameter of a wrapped model. ``num_steps``: how often the script
        has stepped its wrapped optimizers."""
        is_later_step = self._last_step_by_optimizer.get(optimizer, num_steps) != num_steps
        self._last_step_by_optimizer[optimizer] = num_steps
        update = self._update_by_optimizer.get(optimizer)
        if update is not None and is_later_step and update.is_kept():
            raise ConfigError(
                f"the {type(optimizer).__name__} at {script_call_site()[1]} trains a model that is not wrapped",
                why="each worker would train its own copy of that model, on its share of the batches",
                fix="pass that model and its optimizer to wrap too; to train anyway: --allow-changes",
            )
        # An optimizer that lives for one step costs nothing.
        if (update is not None or is_later_step) and (parameter := _last_trained_parameter(optimizer)) is not None:
            if update is None:
                optimizer.register_step_post_hook(self._after_step)
            self._update_by_optimizer[optimizer] = _Update(parameter, sample_values(parameter).clone())

    @_disable_dynamo
    def _after_step(self, optimizer: optim.Optimizer, *_: object) -> None:
        update = self._update_by_optimizer[optimizer]
        update.after = sample_values(update.parameter).clone()


def _last_trained_parameter(optimizer: optim.Optimizer) -> nn.Parameter | None:
    tensors = (each for group in reversed(optimizer.param_groups) for each in reversed(group["params"]))
    return next((each for each in tensors if isinstance(each, nn.Parameter) and each.grad is not None), None)
