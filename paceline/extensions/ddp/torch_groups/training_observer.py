"""Reports a script's optimizer steps and losses, without changing what it computes. Checked against torch 2.13."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Protocol

from torch import Tensor, optim
from torch._compile import _disable_dynamo

from paceline.core.patches import patch_list
from paceline.core.patches.after_import import call_after_import
from paceline.core.process import file_sharing
from paceline.extensions.ddp.torch_hooks import hook_backward


class TrainingObserver(Protocol):
    def before_backward(self, loss: Tensor, scale: float) -> None: ...

    def add_loss(self, loss: Tensor, divisor: float) -> None: ...

    def before_script_step(self, optimizer: optim.Optimizer) -> None:
        """Also called for an optimizer within another's step, such as that of ``ZeroRedundancyOptimizer``."""

    def after_script_step(self, optimizer: optim.Optimizer, result: Any) -> Any:
        """Called only for the outermost step. Returns what the script gets from ``step()``."""

    def stop_counting_steps(self, why: str) -> None: ...


def observe_training(observer: TrainingObserver) -> None:
    def compute_loss(original: Callable[..., Any], schedule: Any, *args: Any, **kwargs: Any) -> Any:
        loss = original(schedule, *args, **kwargs)
        if isinstance(loss, Tensor) and loss.requires_grad:
            observer.add_loss(loss, schedule._n_microbatches)
        return loss

    def enter_join(original: Callable[..., Any], join: Any) -> Any:
        if join._enable:
            observer.stop_counting_steps("with DDP's join, the ranks may take different numbers of steps")
        return original(join)

    def barrier(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with file_sharing.current.around_collective():
            return original(*args, **kwargs)

    patch = patch_list.TORCH_GROUPS
    patch.wrap("Join.__enter__", enter_join)
    patch.wrap("barrier", barrier)
    call_after_import({"torch.distributed.pipelining": lambda _: patch.wrap("_compute_loss", compute_loss)})
    hook_backward(observer.before_backward)
    _observe_steps(observer)


def _observe_steps(observer: TrainingObserver) -> None:
    """Uses no step hook: torch calls those in a loop, and an open loop in torch makes a snapshot incomplete."""
    running = list[optim.Optimizer]()
    observed_steps = set[Callable[..., Any]]()

    @_disable_dynamo
    def enter(optimizer: optim.Optimizer) -> None:
        observer.before_script_step(optimizer)
        running.append(optimizer)

    @_disable_dynamo
    def report(optimizer: optim.Optimizer, result: Any) -> Any:
        return observer.after_script_step(optimizer, result) if len(running) == 1 else result

    def patch_class(original: Callable[[optim.Optimizer], None], new_optimizer: Any) -> None:
        original(new_optimizer)
        if (unobserved := type(new_optimizer).step) in observed_steps:
            return

        @wraps(unobserved)
        def step(optimizer: optim.Optimizer, *args: Any, **kwargs: Any) -> Any:
            enter(optimizer)
            try:
                return report(optimizer, unobserved(optimizer, *args, **kwargs))
            finally:
                running.pop()

        observed_steps.add(step)
        type(new_optimizer).step = step

    patch_list.TORCH_GROUPS.wrap("_patch_step_function", patch_class)
