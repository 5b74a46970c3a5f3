"""Encodes the state that a replacement otherwise copies from another worker, for a run that has only one worker.

That is the models' buffers, what the script has passed to ``run.keep``, and schedulers such as ``ReduceLROnPlateau``.
Numbers in ``run.keep`` and schedulers that only count steps have a newer record (``epochs/script_counters.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from paceline.core.checkpoint import schedulers
from paceline.core.checkpoint.script_state import KeptOptimizer, ScriptState
from paceline.core.exchange.average_buffers import ModelBuffers
from paceline.core.params.packing import Tensors, pack
from paceline.core.params.serialization import deserialize, serialize
from paceline.errors import ConfigError

_Part = tuple[str, Any, Callable[[Any], object]]  # a name for messages, the state, and the function that loads it
_BUFFERS, _SETTINGS = "the model's buffers", "the optimizer's settings"


class KeptState:
    """A state maps the key of each part to its encoding. Parts beyond ``limit_bytes`` are left out."""

    def __init__(self, keeper: ScriptState, dist_optimizers: Sequence[KeptOptimizer], limit_bytes: int) -> None:
        self._keeper, self._dist_optimizers, self._limit_bytes = keeper, dist_optimizers, limit_bytes

    def take(self) -> dict[str, bytes]:
        state, left_bytes = {}, self._limit_bytes
        for key, (_, value, _) in self._parts().items():
            tensors: Tensors = {}
            with suppress(ConfigError):
                document = pack(value, tensors, "")
                size_bytes = sum(one.nbytes for one in tensors.values() if not one.is_sparse)
                if size_bytes <= left_bytes and not any(one.is_sparse for one in tensors.values()):
                    state[key], left_bytes = serialize(document, tensors), left_bytes - size_bytes
        return state

    def load(self, state: Mapping[str, bytes], *, with_settings: bool) -> list[str]:
        """Returns the names of the parts that ``state`` lacks. ``with_settings``: also loads the learning rates."""
        parts = {key: part for key, part in self._parts().items() if with_settings or part[0] != _SETTINGS}
        for key, (_, _, load) in parts.items():
            if key in state:
                load(deserialize(state[key]))
        return [name for key, (name, _, _) in parts.items() if key not in state]

    def names(self) -> list[str]:
        return [name for name, _, _ in self._parts().values()]

    def differing(self, old: Mapping[str, bytes], new: Mapping[str, bytes]) -> list[str]:
        parts = self._parts().items()
        return [name for key, (name, _, _) in parts if name != _SETTINGS and old.get(key) != new.get(key)]

    def _parts(self) -> dict[str, _Part]:
        keeper, found = self._keeper, self._keeper.find_schedulers(self._dist_optimizers)
        parts: list[_Part] = [
            (_BUFFERS, [buffer for _, buffer in model], partial(_load_buffers, model))
            for model in keeper.buffers
            if model
        ]
        for name, value in keeper.values.state().items():
            if not (value is None or type(value) in (bool, int, float)):
                parts.append((name, {name: value}, keeper.values.load))
        with_history = keeper.with_history(self._dist_optimizers)
        parts += [(f"the {type(one).__name__}", _state_of(one), one.load_state_dict) for one in with_history]
        if found and not schedulers.outer(found):
            parts += [(_SETTINGS, one.settings, one.load_settings) for one in self._dist_optimizers]
        names = [name for name, _, _ in parts]
        return {f"{part[0]} {names[place:].count(part[0])}": part for place, part in enumerate(parts)}


def _state_of(item: Any) -> Any:
    state = item.state_dict()
    if isinstance(item, LRScheduler):  # ``schedulers.held`` replaces its ``step`` by an attribute
        return {name: value for name, value in state.items() if name != "step"}
    return state


def _load_buffers(model: ModelBuffers, values: Sequence[torch.Tensor]) -> None:
    for place, value in enumerate(values[: len(model)]):
        model.set(place, value)
