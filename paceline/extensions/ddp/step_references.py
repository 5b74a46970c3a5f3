"""Redirects a reference to ``optimizer.step`` that a script took before paceline wrapped the optimizer.

``step = torch.compile(optimizer.step)`` is such a reference. It calls the method of the class, which would neither
average gradients nor save checkpoints.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any
from weakref import WeakSet

from torch import optim
from torch._compile import _disable_dynamo  # this import does not load torch's compiler

from paceline.core.params.optimizers import needs_unsharded_step
from paceline.core.params.step_collectives import mark_step
from paceline.core.patches import patch_list

_redirected = WeakSet[optim.Optimizer]()


def patch_optimizer_classes() -> None:
    """Extends the wrapper that torch 2.13 puts around the ``step`` of a class when it creates the first instance."""
    add_hooks = optim.Optimizer.profile_hook_step
    patch_list.STEP_REFERENCES.replace("profile_hook_step", staticmethod(lambda step: _with_redirect(add_hooks(step))))
    if getattr(optim.SGD.step, "hooked", False):  # the fork server has created an instance
        patch_list.STEP_REFERENCES.replace("step", _with_redirect(optim.SGD.step))


def _with_redirect(method: Callable[..., Any]) -> Callable[..., Any]:
    @_disable_dynamo
    def is_redirected(optimizer: optim.Optimizer) -> bool:
        return optimizer in _redirected and type(optimizer).step is step  # not for ``super().step()``

    @wraps(method)
    def step(optimizer: optim.Optimizer, *args: Any, **kwargs: Any) -> Any:
        return optimizer.step(*args, **kwargs) if is_redirected(optimizer) else method(optimizer, *args, **kwargs)

    return step


def redirect_references(optimizer: optim.Optimizer) -> None:
    """Call it just before the optimizer is wrapped. Only the wrapper can then reach the method of the class."""
    original_step = optimizer.step
    custom_class_name = type(optimizer).__name__ if needs_unsharded_step(type(optimizer)) else ""

    @wraps(original_step)
    def step() -> Any:
        _redirected.discard(optimizer)
        try:
            with mark_step(custom_class_name):
                return original_step()
        finally:
            _redirected.add(optimizer)

    vars(optimizer)["step"] = step
    _redirected.add(optimizer)
