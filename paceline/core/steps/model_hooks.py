"""Notices when a script clears the gradients of a wrapped model, or loads weights into the model.

This adds no attributes or hooks to the model, since these would be copied and saved with the model.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping
from typing import Any, Protocol

from torch import nn

from paceline.core.steps.sample_weights import ZeroGradTracker


class Watcher(Protocol):
    zeroing: ZeroGradTracker

    def loading(self, parameters: Iterable[nn.Parameter]) -> None:
        """Called before the script loads these parameters."""

    def loaded(self, parameters: Iterable[nn.Parameter]) -> None:
        """Called after the script has loaded values into these parameters."""


# Model -> workers to notify. Weak, since a worker also refers to its models.
_watchers: weakref.WeakKeyDictionary[nn.Module, weakref.WeakSet[Watcher]] = weakref.WeakKeyDictionary()
_usual_zero_grad, _usual_load = nn.Module.zero_grad, nn.Module.load_state_dict


def watch(model: nn.Module, watcher: Watcher) -> None:
    """Notifies ``watcher`` when the script calls the model's ``zero_grad``, or loads weights into the model, alone or
    as part of a larger model."""
    _watchers.setdefault(model, weakref.WeakSet()).add(watcher)
    nn.Module.zero_grad = _zero_grad  # type: ignore[method-assign, assignment]
    nn.Module.load_state_dict = _load_state_dict  # type: ignore[method-assign, assignment]


def _zero_grad(model: nn.Module, set_to_none: bool = True) -> None:
    _usual_zero_grad(model, set_to_none)
    for watcher in _watchers.get(model, ()):
        watcher.zeroing.zeroed_in(model)


def _load_state_dict(model: nn.Module, state_dict: Mapping[str, Any], *args: Any, **kwargs: Any) -> Any:
    for module in model.modules():
        for watcher in _watchers.get(module, ()):
            watcher.loading(module.parameters())
    try:
        return _usual_load(model, state_dict, *args, **kwargs)
    finally:  # torch loads the matching tensors before it raises an error
        for module in model.modules():
            for watcher in _watchers.get(module, ()):
                watcher.loaded(module.parameters())
