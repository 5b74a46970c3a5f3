"""Finds out by trial steps on a small clone how an optimizer uses the closure of ``step(closure)``.

A worker calls the closure itself, exchanges the gradients, and then steps without the closure. That is right only for
an optimizer that calls it once, before its update, and does not use the loss.
"""

from __future__ import annotations

from enum import Enum
from functools import partial

import torch
from torch import Tensor, optim

from paceline.core.params import optimizers, step_collectives
from paceline.core.params.gpu_rngs import preserve_torch_rngs
from paceline.core.params.optimizer_family import copy_settings
from paceline.errors import ConfigError

_NUM_STEPS = 2


class ClosureUse(Enum):
    ONCE = "calls its closure once"
    REPEATED = "calls its closure several times in a step"
    OTHER = "takes another step with a closure than after one"
    UNKNOWN = "fails in the trial step that tests its use of the closure"


class _ClosureCalledTwiceError(Exception):
    pass


def detect_closure_use(optimizer: optim.Optimizer) -> ClosureUse:
    """Compares ``step(closure)`` with ``closure(); step()`` on clones, so the optimizer stays unchanged."""
    if not optimizers.needs_unsharded_step(type(optimizer)):
        return ClosureUse.ONCE
    try:
        with step_collectives.refuse_in_trial(type(optimizer).__name__), torch.compiler.set_stance("force_eager"):
            is_same = torch.equal(*(_run_trial(optimizer, passes_closure=each) for each in (True, False)))
    except _ClosureCalledTwiceError:
        return ClosureUse.REPEATED
    except Exception:  # noqa: BLE001  the user's class may raise anything
        return ClosureUse.UNKNOWN
    return ClosureUse.ONCE if is_same else ClosureUse.OTHER


def check_required_closure(optimizer: optim.Optimizer) -> None:
    """Raises ConfigError if ``step()`` requires a closure, and a worker cannot call that in its place."""
    if optimizers.requires_closure(type(optimizer).step) and detect_closure_use(optimizer) is not ClosureUse.ONCE:
        raise ConfigError(
            f"{type(optimizer).__name__} is not supported: its step() needs a closure",
            why="it uses the loss, or computes it again within one step, but workers exchange only gradients, once",
            fix="use SGD, Adam or AdamW",
        )


def make_small_clone(optimizer: optim.Optimizer) -> optim.Optimizer:
    """Returns a clone with one small matrix in each group, and without gradients."""
    device = next(parameter.device for group in optimizer.param_groups for parameter in group["params"])
    weight = torch.linspace(-1, 2, 64, dtype=torch.float32, device=device).view(8, 8)
    groups = [copy_settings(group) | {"params": [weight.clone().requires_grad_()]} for group in optimizer.param_groups]
    for group in groups:
        if group.get("lr", 0) == 0:  # as at the start of a warm-up, where every trial would give the same weights
            group["lr"] = 0.01
    return optimizers.clone_optimizer(copy_settings(vars(optimizer)), type(optimizer), groups)


def compute_trial_gradients(clone: optim.Optimizer) -> Tensor:
    """Returns the loss, which is half the sum of the weights' squares."""
    for weight in optimizers.parameter_set(clone):
        weight.grad = weight.detach().clone()
    return _stack_weights(clone).square().sum() / 2


def _run_trial(optimizer: optim.Optimizer, *, passes_closure: bool) -> Tensor:
    clone = make_small_clone(optimizer)

    def closure(losses: list[Tensor]) -> Tensor:
        if losses:
            raise _ClosureCalledTwiceError
        losses.append(compute_trial_gradients(clone))
        return losses[0]

    with preserve_torch_rngs():
        for _ in range(_NUM_STEPS):
            if passes_closure:
                clone.step(closure=partial(closure, []))  # type: ignore[arg-type]
            else:
                compute_trial_gradients(clone)
                optimizers.bind_empty_closure(clone.step)()
    return _stack_weights(clone)


def _stack_weights(clone: optim.Optimizer) -> Tensor:
    return torch.stack([group["params"][0].detach() for group in clone.param_groups])
