"""Detects when the user's script changes a global variable or another value that pipelined layers read. Stages in other
processes would otherwise keep computing with the old value."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from paceline.extensions.layouts.layer_calls import (
    PipelineLayer,
    all_layer_submodules,
    has_hooks,
    layer_parameters,
    shareable_buffers,
)
from paceline.extensions.layouts.reachable_state import PRIMITIVE_TYPES, iter_named_child_values, iter_reachable_values

_MAX_TRACKED_OBJECTS = 10_000  # maximum number of tracked objects; comparing more before each batch would be too slow
# Transformers 5.27 records these in a model's config when it computes a loss, or saves the model.
_CONFIG_RECORDS = ("problem_type", "architectures", "dtype", "transformers_version")


class CapturedValuesSnapshot:
    """A snapshot of the outside values that ``layers`` can read, such as globals and config objects. Leaves out inputs,
    parameters, buffers and the modules' scalar attributes: the pipeline stages either share these with the worker or
    receive them with each batch."""

    def __init__(self, layers: Sequence[PipelineLayer]) -> None:
        self._layer_module_ids = {id(module) for module in all_layer_submodules(layers)}
        self._hooked_modules = [module for module in all_layer_submodules(layers) if has_hooks(module)]
        shared = {id(tensor) for tensor in (*layer_parameters(layers), *shareable_buffers(layers).values())}
        self._tracked_object_snapshots = list[tuple[str, Any, list[tuple[str, Any]]]]()
        # Name of a non-leaf tensor that the layers read; in another process, its gradient would be lost.
        self.non_leaf_tensor_name = ""
        for name, value in iter_reachable_values({layer.recorded_call.module_name: layer.module for layer in layers}):
            if (
                not isinstance(value, PRIMITIVE_TYPES)
                and id(value) not in shared
                and len(self._tracked_object_snapshots) < _MAX_TRACKED_OBJECTS
            ):
                self._tracked_object_snapshots.append((name, value, self._snapshot_contents(value)))
                if isinstance(value, Tensor) and value.grad_fn is not None:
                    self.non_leaf_tensor_name = name

    def find_changed_value_name(self) -> str:
        """Returns the name of a value that has changed since this object was made; "" if there is none."""
        if not all(map(has_hooks, self._hooked_modules)):
            return "hooks"
        for name, value, previous in self._tracked_object_snapshots:
            current = self._snapshot_contents(value)
            if changed_keys := dict(current).keys() ^ dict(previous).keys():
                return f"{name}.{min(changed_keys)}"
            for (key, new), (_, old) in zip(current, previous, strict=False):
                if not _is_equivalent(new, old):
                    return f"{name}.{key}"
        return ""

    def _snapshot_contents(self, value: Any) -> list[tuple[str, Any]]:
        if isinstance(value, Tensor):
            address = value.data_ptr() if value.layout is torch.strided else 0
            return [("values", 0 if value.is_inference() else value._version), ("place", address)]
        if id(value) in self._layer_module_ids:
            return [pair for pair in iter_named_child_values(value) if type(pair[1]) not in PRIMITIVE_TYPES]
        ignored = _CONFIG_RECORDS if hasattr(type(value), "model_type") else ()
        return [pair for pair in iter_named_child_values(value) if pair[0] not in ignored]


def _is_equivalent(new: Any, old: Any) -> bool:
    """True if replacing ``old`` with ``new`` would not change what the layers compute."""
    if new is old:
        return True
    if type(new) is not type(old):
        return False
    if isinstance(new, PRIMITIVE_TYPES):
        return bool(new == old)
    if isinstance(new, Tensor):
        has_same_format = (new.dtype, new.device, new.layout) == (old.dtype, old.device, torch.strided)
        return has_same_format and new.grad_fn is None and torch.equal(new, old)
    if isinstance(new, list | tuple | dict):
        pairs = zip(iter_named_child_values(new), iter_named_child_values(old), strict=False)
        return all(key == old_key and _is_equivalent(item, previous) for (key, item), (old_key, previous) in pairs)
    return False
