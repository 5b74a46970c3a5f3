"""Refuses a script that trains a second model without wrapping it, since each worker would train its own copy.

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
class _ParameterSample:
    """A sample of one parameter's values, taken before and after the optimizer's last step."""

    parameter: nn.Parameter
    before: Tensor
    after: Tensor | None = None

    def has_kept_update(self) -> bool:
        """True if most values that the step updated are still there, so the script has not reset the parameter."""
        now = sample_values(self.parameter)
        if self.after is None or not self.before.shape == self.after.shape == now.shape:
            return False
        is_changed = self.after != self.before
        return bool(2 * (is_changed & (now == self.after)).sum() > is_changed.sum())


class UnwrappedModelCheck:
    def __init__(self) -> None:
        self._last_step_by_optimizer = WeakKeyDictionary[optim.Optimizer, int]()
        self._sample_by_optimizer = WeakKeyDictionary[optim.Optimizer, _ParameterSample]()

    def before_step(self, optimizer: optim.Optimizer, num_steps: int) -> None:
        """Raises ConfigError. ``optimizer`` has no parameter of a wrapped model. ``num_steps``: how often the script
        has stepped its wrapped optimizers."""
        is_later_step = self._last_step_by_optimizer.get(optimizer, num_steps) != num_steps
        self._last_step_by_optimizer[optimizer] = num_steps
        sample = self._sample_by_optimizer.get(optimizer)
        if sample is not None and is_later_step and sample.has_kept_update():
            raise ConfigError(
                f"the {type(optimizer).__name__} at {script_call_site()[1]} trains a model that is not wrapped",
                why="each worker would train its own copy of that model, on its share of the batches",
                fix="pass that model and its optimizer to wrap too; to train anyway: --allow-changes",
            )
        # An optimizer that lives for one step costs nothing.
        if (sample is not None or is_later_step) and (parameter := _last_trained_parameter(optimizer)) is not None:
            if sample is None:
                optimizer.register_step_post_hook(self._after_step)
            self._sample_by_optimizer[optimizer] = _ParameterSample(parameter, sample_values(parameter).clone())

    @_disable_dynamo
    def _after_step(self, optimizer: optim.Optimizer, *_: object) -> None:
        sample = self._sample_by_optimizer[optimizer]
        sample.after = sample_values(sample.parameter).clone()


def _last_trained_parameter(optimizer: optim.Optimizer) -> nn.Parameter | None:
    tensors = (each for group in reversed(optimizer.param_groups) for each in reversed(group["params"]))
    return next((each for each in tensors if isinstance(each, nn.Parameter) and each.grad is not None), None)
