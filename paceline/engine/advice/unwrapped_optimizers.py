"""Finds optimizers that the script steps, but has not wrapped. Each worker then trains its own copy of the model."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any
from weakref import WeakKeyDictionary, ref

from torch import nn, optim
from torch.optim.optimizer import register_optimizer_step_post_hook

from paceline.params import kernels
from paceline.params.optimizers import stepping

_STEPS = 10  # steps before an unwrapped optimizer is reported; meta-learning uses short-lived inner optimizers


class UnwrappedOptimizers:
    """Counts each optimizer's steps with torch's global step hook, which wrapped optimizers do not trigger."""

    def __init__(self) -> None:
        self._steps: WeakKeyDictionary[optim.Optimizer, int] = WeakKeyDictionary()
        self.has_new = False  # True if an optimizer has reached ``_STEPS`` steps since the last ``find``
        global _counting
        _counting = (*(one for one in _counting if one() is not None), ref(self))

    def note_step(self, optimizer: optim.Optimizer) -> None:
        groups = optimizer.param_groups
        # Skip paceline's internal optimizers, which update plain tensors (shards), not ``nn.Parameter`` objects.
        if any(isinstance(one, nn.Parameter) for one in groups[0]["params"]):
            self._steps[optimizer] = steps = self._steps.get(optimizer, 0) + 1
            self.has_new |= steps == _STEPS

    def find(self, wrapped: Collection[optim.Optimizer]) -> list[str]:
        """Returns the class names of optimizers that have taken many steps, and are not among ``wrapped``."""
        self.has_new = False
        often = [optimizer for optimizer, steps in self._steps.items() if steps >= _STEPS]
        return [type(one).__name__ for one in often if not all(inner in wrapped for inner in stepping(one))]


_counting: tuple[ref[UnwrappedOptimizers], ...] = ()


def _stepped(optimizer: optim.Optimizer, *_: Any) -> None:
    for counter in _counting:
        if (found := counter()) is not None:
            found.note_step(optimizer)


# Register the hook once, at import: adding it later could change torch's hook list while another thread iterates over
# it in a step.
kernels.own_hooks.add(_stepped)
register_optimizer_step_post_hook(_stepped)
