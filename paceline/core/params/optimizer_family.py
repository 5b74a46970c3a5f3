"""Finds out whether an optimizer steps like SGD or like Adam, for which ``--scale-lr auto`` is measured to help.

Of torch's optimizers, only those listed here get the factor. For other classes, names and base classes say little:
libraries have their own AdamW, and a subclass of it may tune its own rate. So a clone takes a few trial steps on small
tensors, with two learning rates and two sizes of gradients.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Mapping
from copy import deepcopy
from typing import Any

import torch
from torch import optim

from paceline.core.params import optimizers, step_collectives
from paceline.core.params.gpu_rngs import preserve_torch_rngs
from paceline.protocol.lr_scaling import OptimizerFamily, StepScaling

_FAMILY_BY_CLASS: dict[type, OptimizerFamily] = {
    optim.SGD: OptimizerFamily.SGD,
    optim.Adam: OptimizerFamily.ADAM,
    optim.AdamW: OptimizerFamily.ADAM,
    optim.SparseAdam: OptimizerFamily.ADAM,
    optim.Adamax: OptimizerFamily.ADAM,
    optim.NAdam: OptimizerFamily.ADAM,
    optim.RAdam: OptimizerFamily.ADAM,
}
_NUM_STEPS = 10
_LR = 1e-3
_WEIGHT = 0.01
_VALUES = (-0.02, -0.005, 0.005, 0.02)  # of the gradient: above a usual epsilon, and too small to be clipped
_MIN_COSINE = 0.95  # that of these values and their signs is 0.86
# Momentum and bias corrections change a step's length by less than this. Prodigy begins a million times shorter.
_MAX_LENGTH_RATIO = 30
# Adam's bias correction keeps its first step as short as the rate. RMSprop's is 3 to 10 times as long.
_MAX_FIRST_STEP_RATIO = 1.5


def detect_family(optimizer: optim.Optimizer) -> OptimizerFamily:
    """Leaves the optimizer unchanged. If its clone cannot step, the base class decides."""
    optimizer_class = type(optimizer)
    if optimizer_class in _FAMILY_BY_CLASS:
        return _FAMILY_BY_CLASS[optimizer_class]
    if _derives_from_other_torch_optimizer(optimizer_class) or not any(map(optimizers.has_lr, optimizer.param_groups)):
        return OptimizerFamily.OTHER
    try:
        with step_collectives.refuse_in_trial(optimizer_class.__name__), torch.compiler.set_stance("force_eager"):
            return _classify_by_trial_steps(optimizer)
    except Exception:  # noqa: BLE001  the user's class may raise anything
        inherited = (family for base, family in _FAMILY_BY_CLASS.items() if isinstance(optimizer, base))
        return next(inherited, OptimizerFamily.OTHER)


def _derives_from_other_torch_optimizer(optimizer_class: type) -> bool:
    """RMSprop and Adagrad, for example, have lost 2 to 4 points of accuracy with the factor."""
    torch_bases = {base for base in optimizer_class.__mro__ if base.__module__.startswith("torch.optim.")}
    return not torch_bases <= {optim.Optimizer, *_FAMILY_BY_CLASS}


def _classify_by_trial_steps(optimizer: optim.Optimizer) -> OptimizerFamily:
    """With a constant gradient, SGD steps by the rate times the gradient, and Adam by the rate times its sign."""
    choices = torch.randint(len(_VALUES), (16, 16), generator=torch.Generator().manual_seed(0), device="cpu")
    gradient = torch.tensor(_VALUES, dtype=torch.float32, device="cpu")[choices]
    step, lr = _run_trial(optimizer, gradient)
    doubled_step, _ = _run_trial(optimizer, gradient, lr_scale=2)
    steeper_step, steeper_lr = _run_trial(optimizer, 1000 * gradient)
    # A subclass of SGD may clip the larger gradient.
    is_normalized = steeper_step.norm() < 500 * step.norm() and not isinstance(optimizer, optim.SGD)
    expected = _LR * (gradient.sign() if is_normalized else gradient).expand_as(step)
    first_step, _ = _run_trial(optimizer, gradient, num_steps=1)
    if is_normalized and first_step.norm() > _MAX_FIRST_STEP_RATIO * expected.norm():
        return OptimizerFamily.OTHER
    if (
        torch.cosine_similarity(step.flatten(), expected.flatten(), dim=0) > _MIN_COSINE
        and 1 / _MAX_LENGTH_RATIO < step.norm() / expected.norm() < _MAX_LENGTH_RATIO
        and math.isclose(doubled_step.norm() / step.norm(), 2, rel_tol=0.1)
        and steeper_lr == lr  # a step may follow a schedule, but not tune the rate
    ):
        return OptimizerFamily.ADAM if is_normalized else OptimizerFamily.SGD
    return OptimizerFamily.OTHER


def _run_trial(
    optimizer: optim.Optimizer, gradient: torch.Tensor, *, lr_scale: float = 1, num_steps: int = _NUM_STEPS
) -> tuple[torch.Tensor, float]:
    """Returns what the last step has subtracted from each group's weights, and the rate after it. As in a run,
    ``lr_scale`` applies from the second step on."""
    device = next(parameter.device for group in optimizer.param_groups for parameter in group["params"])
    weights = [(_WEIGHT * gradient.sign()).to(device).requires_grad_() for _ in optimizer.param_groups]
    # The defaults replace what training has changed in a group, so that a restarted worker finds the same family.
    groups: list[dict[str, Any]] = [
        copy_settings(group) | copy_settings(optimizer.defaults) | {"lr": _LR, "params": [weight]}
        for group, weight in zip(optimizer.param_groups, weights, strict=True)
    ]
    clone = optimizers.clone_optimizer(copy_settings(vars(optimizer)), type(optimizer), groups)
    with preserve_torch_rngs():
        for step in range(num_steps):
            before = torch.stack(weights).detach()
            for weight in weights:
                weight.grad = gradient.to(device, copy=True)
            with optimizers.scaled_in_place(groups, StepScaling(lr_scale if step else 1)):
                optimizers.bind_empty_closure(clone.step)()
    return (before - torch.stack(weights)).detach().cpu(), float(groups[0]["lr"])


def copy_settings(values: Mapping[str, Any]) -> dict[str, Any]:
    """Leaves out tensors and other objects, through which a trial could change the script's state."""
    return {
        name: deepcopy(value)
        for name, value in values.items()
        if optimizers.is_serializable(value)
        or isinstance(value, torch.dtype)
        or (inspect.isfunction(value) and not value.__closure__)
    }
