"""Wraps an optimizer during its first ``step(closure)``.

Other optimizers are wrapped in the forward or backward pass. With a closure, both run inside ``step``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import optim

StepArguments = tuple[tuple[Any, ...], dict[str, Any]]


def find_closure(optimizer: optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[[], Any] | None:
    """Returns the step's closure if the class is known to call it once, and to skip parameters without a gradient."""
    is_known = type(optimizer).__module__.startswith("torch.optim.") and not isinstance(optimizer, optim.LBFGS)
    closure: Callable[[], Any] | None = kwargs.get("closure", args[1] if len(args) > 1 else None)
    return closure if is_known else None


def redirect_to_wrapped_step(optimizer: optim.Optimizer, closure: Callable[[], Any]) -> StepArguments:
    """Returns arguments with which the running, original ``step`` does nothing but call the wrapped one."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]

    def take_wrapped_step() -> Any:
        loss = optimizer.step(closure)
        gradients = {parameter: parameter.grad for parameter in parameters}
        for parameter in parameters:
            parameter.grad = None

        def restore_gradients(*_: Any) -> None:
            while gradients:
                parameter, gradient = gradients.popitem()
                parameter.grad = gradient

        optimizer.register_step_post_hook(restore_gradients)
        return loss

    return (optimizer,), {"closure": take_wrapped_step}
