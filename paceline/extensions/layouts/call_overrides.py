"""Intercepts the calls of single modules. Patches their classes and adds no attribute to a module, so copies of it
are not affected."""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import torch
from torch import nn

# A function that runs in place of a module's method. Its arguments: the module, args, kwargs, and the original call.
ModelCallOverride = Callable[[nn.Module, tuple[Any, ...], dict[str, Any], Callable[..., Any]], Any]
_overrides_by_method = defaultdict[str, weakref.WeakKeyDictionary[nn.Module, ModelCallOverride]](
    weakref.WeakKeyDictionary
)


def override_model_call(model: nn.Module, run: ModelCallOverride, method: str = "__call__") -> None:
    if not hasattr(original := getattr(type(model), method), "spreads"):
        setattr(type(model), method, _wrap_method(original, method))
    _overrides_by_method[method][model] = run


def remove_call_overrides(model: nn.Module) -> None:
    for overrides in _overrides_by_method.values():
        for module in model.modules():
            overrides.pop(module, None)


def list_overridden_models() -> list[nn.Module]:
    return [*_overrides_by_method["__call__"]]


def _find_override(model: nn.Module, method: str) -> ModelCallOverride | None:
    """Keeps the table out of the wrapper's globals, where ``reachable_state.py`` would take it for the model's state,
    although a garbage collection changes it."""
    return _overrides_by_method[method].get(model)


def _wrap_method(original: Callable[..., Any], method: str) -> Callable[..., Any]:
    @wraps(original)
    def call(model: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        run = None if torch.compiler.is_compiling() else _find_override(model, method)
        if run is None:
            return original(model, *args, **kwargs)
        return run(model, args, kwargs, partial(original, model, *args, **kwargs))

    call.spreads = True  # type: ignore[attr-defined]
    return call
