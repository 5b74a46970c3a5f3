"""Finds optimizers that the script steps, but has not wrapped. Each worker then trains its own copy of the model."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection
from typing import Any
from weakref import WeakKeyDictionary, ref

from torch import nn, optim
from torch.optim.optimizer import register_optimizer_step_post_hook

from paceline.core.params import kernels
from paceline.core.params.optimizers import stepping
from paceline.core.process.file_snapshot import FileSnapshot
from paceline.protocol.coordinator import NEVER_WRAPPED

_STEPS = 10  # steps before an unwrapped optimizer is reported; meta-learning uses short-lived inner optimizers
_WRAPS = re.compile(rb"(?<!textwrap)\.(?:wrap|store)\b|paceline\.fit\b|from paceline import")


class UnwrappedOptimizers:
    """Counts each optimizer's steps with torch's global step hook, which wrapped optimizers do not trigger.
    Calls ``notify`` when an optimizer has reached ``_STEPS`` steps."""

    def __init__(self, notify: Callable[[], None] = lambda: None) -> None:
        self._notify = notify
        self._steps: WeakKeyDictionary[optim.Optimizer, int] = WeakKeyDictionary()
        self.has_new = False  # True if an optimizer has reached ``_STEPS`` steps since the last ``find``
        global _counting
        _counting = (*(one for one in _counting if one() is not None), ref(self))

    def note_step(self, optimizer: optim.Optimizer) -> None:
        groups = optimizer.param_groups
        # Skip paceline's internal optimizers, which update plain tensors (shards), not ``nn.Parameter`` objects.
        if any(isinstance(one, nn.Parameter) for one in groups[0]["params"]):
            self._steps[optimizer] = steps = self._steps.get(optimizer, 0) + 1
            if steps == _STEPS:
                self.has_new = True
                self._notify()

    def find(self, wrapped: Collection[optim.Optimizer]) -> list[str]:
        """Returns the class names of optimizers that have taken many steps, and are not among ``wrapped``."""
        self.has_new = False
        often = [optimizer for optimizer, steps in self._steps.items() if steps >= _STEPS]
        return [type(one).__name__ for one in often if not all(inner in wrapped for inner in stepping(one))]


def watch_for_no_wrap(files: FileSnapshot, tell: Callable[[str], None]) -> None:
    """Calls ``tell`` with a warning when an optimizer has taken some steps. Does nothing if the user's files seem to
    call ``run.wrap``, since a script may fit something else first. Call it before the script starts."""
    sources = [text for path, text in files.contents.items() if path.endswith(".py") or path == files.script]
    if sources and not any(map(_WRAPS.search, sources)):
        global _from_the_start
        worker = os.getpid()
        _from_the_start = UnwrappedOptimizers(lambda: tell(NEVER_WRAPPED) if os.getpid() == worker else None)


_counting: tuple[ref[UnwrappedOptimizers], ...] = ()
_from_the_start: UnwrappedOptimizers | None = None  # keeps the counter of ``watch_for_no_wrap`` alive


def _stepped(optimizer: optim.Optimizer, *_: Any) -> None:
    for counter in _counting:
        if (found := counter()) is not None:
            found.note_step(optimizer)


# Register the hook once, at import: adding it later could change torch's hook list while another thread iterates over
# it in a step.
kernels.own_hooks.add(_stepped)
register_optimizer_step_post_hook(_stepped)
