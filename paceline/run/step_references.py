"""Redirects a reference to ``optimizer.step`` that a script took before paceline wrapped the optimizer.

``step = torch.compile(optimizer.step)`` is such a reference. It calls the method of the class, which would neither
average gradients nor save checkpoints. An optimizer that is wrapped only as its step begins is redirected likewise.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary, ref

from torch import optim
from torch._compile import _disable_dynamo  # this import does not load torch's compiler

from paceline.core.params.optimizers import bind_empty_closure, needs_unsharded_step
from paceline.core.params.step_collectives import mark_step
from paceline.core.patches import patch_list

StepFn = Callable[..., Any]

# Optimizer -> (the method of its class, its wrapped step). The wrapped step refers to the optimizer, so it is weak.
_redirects = WeakKeyDictionary[optim.Optimizer, tuple[StepFn | None, ref[StepFn]]]()
_callback_by_unwrapped = WeakKeyDictionary[optim.Optimizer, Callable[[optim.Optimizer], None]]()


def redirect_references(optimizer: optim.Optimizer, wrapped_step: StepFn) -> None:
    """Makes the ``step`` of the optimizer's class call ``wrapped_step``, which the caller must keep alive."""
    method = patch_list.STEP_REFERENCES.wrap_in_place("profile_hook_step", type(optimizer).step, _call_step)
    _callback_by_unwrapped.pop(optimizer, None)
    _redirects[optimizer] = method, ref(wrapped_step)


def call_before_unwrapped_steps(optimizer: optim.Optimizer, callback: Callable[[optim.Optimizer], None]) -> None:
    """Calls ``callback`` before each step of the optimizer, until it is wrapped. The callback may wrap it."""
    patch_list.STEP_REFERENCES.wrap_in_place("profile_hook_step", type(optimizer).step, _call_step)
    _callback_by_unwrapped[optimizer] = callback


def make_direct_step(optimizer: optim.Optimizer) -> Callable[[], Any]:
    """Returns a function that calls the optimizer's present ``step``, and is never redirected."""
    original_step = bind_empty_closure(optimizer.step)
    custom_class_name = type(optimizer).__name__ if needs_unsharded_step(type(optimizer)) else ""

    def step() -> Any:
        redirect = _redirects.pop(optimizer, None)
        try:
            with mark_step(custom_class_name):
                return original_step()
        finally:
            if redirect is not None:
                _redirects[optimizer] = redirect

    return step


def _call_step(method: StepFn, original: StepFn, optimizer: optim.Optimizer, *args: Any, **kwargs: Any) -> Any:
    wrapped_step = _find_wrapped_step(optimizer, method)
    return original(optimizer, *args, **kwargs) if wrapped_step is None else wrapped_step(*args, **kwargs)


@_disable_dynamo
def _find_wrapped_step(optimizer: optim.Optimizer, method: StepFn) -> StepFn | None:
    if (callback := _callback_by_unwrapped.get(optimizer)) is not None:
        callback(optimizer)
    redirect = _redirects.get(optimizer)
    return redirect[1]() if redirect is not None and redirect[0] is method else None  # not for ``super().step()``
