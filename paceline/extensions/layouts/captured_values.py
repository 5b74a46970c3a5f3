"""Detects when the user's script changes a value that pipelined layers read, such as a global variable. Stages in other
processes would otherwise keep computing with the old value."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from paceline.extensions.layouts.layers import Layer, has_hooks, modules_of, parameters_of, shared_buffers
from paceline.extensions.layouts.reachable_state import PLAIN, parts_of, reached

_MOST = 10_000  # maximum number of tracked objects; comparing more before each batch would be too slow


class OutsideValues:
    """A snapshot of the outside values that ``layers`` can read, such as globals and config objects. Leaves out inputs,
    parameters, buffers and the modules' scalar attributes, which the pipeline stages share or receive with each
    batch."""

    def __init__(self, layers: Sequence[Layer]) -> None:
        self._modules = {id(module) for module in modules_of(layers)}
        self._hooked = [module for module in modules_of(layers) if has_hooks(module)]
        shared = {id(tensor) for tensor in (*parameters_of(layers), *shared_buffers(layers).values())}
        self._seen = list[tuple[str, Any, list[tuple[str, Any]]]]()
        # Name of a non-leaf tensor that the layers read; in another process, its gradient would be lost.
        self.learning = ""
        for name, value in reached({layer.call.name: layer.module for layer in layers}):
            if not isinstance(value, PLAIN) and id(value) not in shared and len(self._seen) < _MOST:
                self._seen.append((name, value, self._parts(value)))
                if isinstance(value, Tensor) and value.grad_fn is not None:
                    self.learning = name

    def changed(self) -> str:
        """Returns the name of a value that has changed since this object was made; "" if there is none."""
        if not all(map(has_hooks, self._hooked)):
            return "hooks"
        for name, value, before in self._seen:
            now = self._parts(value)
            if other := dict(now).keys() ^ dict(before).keys():
                return f"{name}.{min(other)}"
            for (key, new), (_, old) in zip(now, before, strict=False):
                if not _is_same(new, old):
                    return f"{name}.{key}"
        return ""

    def _parts(self, value: Any) -> list[tuple[str, Any]]:
        if isinstance(value, Tensor):
            place = value.data_ptr() if value.layout is torch.strided else 0
            return [("values", 0 if value.is_inference() else value._version), ("place", place)]
        if id(value) in self._modules:
            return [pair for pair in parts_of(value) if type(pair[1]) not in PLAIN]
        return [*parts_of(value)]


def _is_same(new: Any, old: Any) -> bool:
    """True if layers that have read the value ``old`` would compute the same with ``new``."""
    if new is old:
        return True
    if type(new) is not type(old):
        return False
    if isinstance(new, PLAIN):
        return bool(new == old)
    if isinstance(new, Tensor):
        is_alike = (new.dtype, new.device, new.layout) == (old.dtype, old.device, torch.strided)
        return is_alike and new.grad_fn is None and torch.equal(new, old)
    if isinstance(new, list | tuple | dict):
        pairs = zip(parts_of(new), parts_of(old), strict=False)
        return all(key == other and _is_same(item, before) for (key, item), (other, before) in pairs)
    return False
