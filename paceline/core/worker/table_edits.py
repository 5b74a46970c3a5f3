"""Applies a script's in-place arithmetic on a table with sparse gradients once, such as ``table.weight.mul_(0.9)``.

The workers of a machine share the table's memory, and each runs the script's line. So the first worker to come to an
edit applies it, and the others skip it. Writes to single rows are not intercepted, since each worker may have its own.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from paceline.core.exchange import data_access
from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.dist_optimizer_base import DistOptimizerBase
from paceline.core.patches import patch_list
from paceline.core.worker.local_runtime import LocalRuntime
from paceline.core.worker.runtime import WorkerRuntime
from paceline.errors import ConfigError

_EDITS_PER_STEP = 1 << 20


class TableEdits:
    def __init__(self, runtime: WorkerRuntime) -> None:
        self._runtime = runtime
        self._last_edit_id = 0

    def watch(self, dist_optimizer: DistOptimizerBase) -> None:
        for parameter, entry in zip(dist_optimizer.parameters, dist_optimizer.spec.param_layout.entries, strict=True):
            if entry.sparse_row_length and parameter.is_cpu:
                key = id(parameter)
                _edit_by_table_id[key] = partial(_call_if_alive, weakref.WeakMethod(self._edit), entry.name, key)
                data_access.data_wrappers[key] = partial(_TableData.wrap, _edit_by_table_id[key])
                weakref.finalize(parameter, _forget, key)
                for name in _METHODS:
                    patch_list.SHARED_TABLES.replace(name, _intercept(name))

    def _edit(self, name: str, table_id: int, apply: Callable[[], object]) -> None:
        runtime = self._runtime
        owner = next((each for each in runtime.dist_optimizers if table_id in map(id, each.parameters)), None)
        if owner is None or runtime.is_closed:
            apply()
        elif isinstance(runtime, LocalRuntime) and isinstance(owner, DistOptimizer):
            if runtime.has_joined or not owner.step:  # else the script replays an edit that the table has
                self._edit_shared_memory(runtime, owner, apply)
        elif not owner.may_edit_tables:
            raise ConfigError(
                f"the script changes {name}, which has sparse gradients, outside optimizer.step()",
                why="in this run on several machines, each worker would repeat the change, or it would be lost",
                fix="create the embedding with sparse=False",
            )
        elif not runtime.is_replaying:
            apply()

    def _edit_shared_memory(self, runtime: LocalRuntime, owner: DistOptimizer, apply: Callable[[], object]) -> None:
        if runtime.job.pace.applies_on_arrival:  # each step is one worker's, and so is an edit that follows it
            if runtime.is_main or not owner.is_at_common_point:
                apply()
            return
        num_steps = sum(each.step for each in runtime.dist_optimizers)
        self._last_edit_id = max(self._last_edit_id, num_steps * _EDITS_PER_STEP) + 1
        edit_ids = runtime.context.run_state.last_table_edits
        with runtime.context.lock:
            if self._last_edit_id > max(edit_ids):
                apply()
                edit_ids[runtime.rank] = self._last_edit_id


def _call_if_alive(edit: weakref.WeakMethod[Any], name: str, table_id: int, apply: Callable[[], object]) -> None:
    if (method := edit()) is None:
        apply()
    else:
        method(name, table_id, apply)


def _forget(table_id: int) -> None:
    _edit_by_table_id.pop(table_id, None)
    data_access.data_wrappers.pop(table_id, None)


def _intercept(name: str) -> Callable[..., Any]:
    original = getattr(Tensor, name)

    def method(tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
        edit = tensor.edit if isinstance(tensor, _TableData) else _edit_by_table_id.get(id(tensor))
        if edit is None or str(sys._getframe(1).f_globals.get("__name__")).startswith(("torch.", "paceline.")):
            return original(tensor, *args, **kwargs)
        edit(partial(original, tensor, *args, **kwargs))
        return tensor

    return method


class _TableData(Tensor):
    """A table's ``data``. Its views, results and copies are plain tensors."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]
    edit: Callable[[Callable[[], object]], None]

    @staticmethod
    def wrap(edit: Callable[[Callable[[], object]], None], values: Tensor) -> Tensor:
        data = values.as_subclass(_TableData)
        data.edit = edit
        return data

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.detach().__reduce_ex__(protocol)

    def __deepcopy__(self, memo: Any) -> Tensor:
        return self.clone()


_METHODS = [target.rpartition(".")[2] for target in patch_list.SHARED_TABLES.targets]
for _name in _METHODS:
    setattr(_TableData, _name, _intercept(_name))
_edit_by_table_id = dict[int, Callable[[Callable[[], object]], None]]()
