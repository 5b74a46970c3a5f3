"""Finds optimizers that the script steps, but has not wrapped. Each worker then trains its own copy of the model."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection
from typing import Any
from weakref import WeakKeyDictionary, ref

from torch import nn, optim

from paceline.core.params import sparse_kernels
from paceline.core.params.optimizers import inner_optimizers
from paceline.core.patches import patch_list
from paceline.core.process.file_snapshot import FileSnapshot
from paceline.protocol.coordinator import NEVER_WRAPPED_WARNING
from paceline.protocol.messages import UNWRAPPED

# An unwrapped optimizer is reported only after this many steps, since meta-learning uses short-lived inner optimizers
# on purpose.
_STEPS_BEFORE_WARNING = 10
_WRAP_CALL_PATTERN = re.compile(rb"(?<!textwrap)\.(?:wrap|store)\b|paceline\.fit\b|from paceline import")


class UnwrappedOptimizerFinder:
    """Counts each optimizer's steps with torch's global step hook, which wrapped optimizers do not trigger.
    Calls ``on_first_step`` when an optimizer has taken its first step."""

    def __init__(self, on_first_step: Callable[[], None] = lambda: None) -> None:
        self._on_first_step = on_first_step
        self._step_count_by_optimizer: WeakKeyDictionary[optim.Optimizer, int] = WeakKeyDictionary()
        # True if an optimizer has reached ``_STEPS_BEFORE_WARNING`` steps since the last
        # ``find_unwrapped_class_names``.
        self.has_new_candidate = False
        global _active_finders
        _active_finders = (*(finder_ref for finder_ref in _active_finders if finder_ref() is not None), ref(self))

    def record_step(self, optimizer: optim.Optimizer) -> None:
        groups = optimizer.param_groups
        # Skip paceline's internal optimizers, which update plain tensors (shards), not ``nn.Parameter`` objects.
        if any(isinstance(parameter, nn.Parameter) for parameter in groups[0]["params"]):
            steps = self._step_count_by_optimizer.get(optimizer, 0) + 1
            self._step_count_by_optimizer[optimizer] = steps
            self.has_new_candidate |= steps == _STEPS_BEFORE_WARNING
            if steps == 1:
                self._on_first_step()

    def find_unwrapped_class_names(self, wrapped: Collection[optim.Optimizer]) -> list[str]:
        """Returns the class names of optimizers that have taken many steps, and are not among ``wrapped``."""
        self.has_new_candidate = False
        candidates = [
            optimizer for optimizer, steps in self._step_count_by_optimizer.items() if steps >= _STEPS_BEFORE_WARNING
        ]
        return [
            type(optimizer).__name__
            for optimizer in candidates
            if not all(inner in wrapped for inner in inner_optimizers(optimizer))
        ]


def warn_if_script_never_wraps(files: FileSnapshot, warn: Callable[[str, str], None]) -> None:
    """Calls ``warn`` with a warning and its kind at an optimizer's first step. Does nothing if the user's files seem to
    call ``run.wrap``, since such a script may fit another model before it wraps the main one. Call it before the script
    starts."""
    sources = [text for path, text in files.contents.items() if path.endswith(".py") or path == files.script]
    if sources and not any(map(_WRAP_CALL_PATTERN.search, sources)):
        global _startup_finder
        worker_pid = os.getpid()
        _startup_finder = UnwrappedOptimizerFinder(
            lambda: warn(NEVER_WRAPPED_WARNING, UNWRAPPED) if os.getpid() == worker_pid else None
        )


_active_finders: tuple[ref[UnwrappedOptimizerFinder], ...] = ()
# Holds the finder of ``warn_if_script_never_wraps``, so that it is not garbage-collected.
_startup_finder: UnwrappedOptimizerFinder | None = None


def _record_step_in_all_finders(optimizer: optim.Optimizer, *_: Any) -> None:
    for finder_ref in _active_finders:
        if (finder := finder_ref()) is not None:
            finder.record_step(optimizer)


# Register the hook once, at import: adding it later could change torch's hook list while another thread iterates over
# it in a step.
sparse_kernels.internal_optimizer_hooks.add(_record_step_in_all_finders)
patch_list.UNWRAPPED_OPTIMIZERS.register("register_optimizer_step_post_hook", _record_step_in_all_finders)
