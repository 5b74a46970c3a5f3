"""Makes ``torch.save``, ``pickle`` and ``copy.deepcopy`` treat a wrapped optimizer or scheduler as a plain one.

The result has the current optimizer state, which may be in shared memory, and none of paceline's patches. So it is
independent of the run, and loads without paceline.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from torch import Tensor, optim
from torch.utils._pytree import tree_map_only

from paceline.core.params.flat_layout import is_active_rows_weight

# Methods that wrapping overrides with instance attributes.
_PATCHED_METHODS = ("step", "zero_grad", "train", "eval", "state_dict", "__getstate__")


def without_patched_methods(attributes: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in attributes.items() if not (name in _PATCHED_METHODS and callable(value))}


def patch_optimizer_getstate(optimizer: optim.Optimizer) -> None:
    """Patches ``optimizer.__getstate__`` to return the same optimizer state as ``optimizer.state_dict()``."""
    original_getstate = optimizer.__getstate__

    def getstate() -> Any:
        # call the base class, since a subclass may return a different format
        saved = optim.Optimizer.state_dict(optimizer)
        attributes = original_getstate()
        if not isinstance(attributes, dict):
            return attributes
        parameters: dict[Any, Tensor] = {}
        for group, saved_group in zip(optimizer.param_groups, saved["param_groups"], strict=True):
            parameters.update(zip(saved_group["params"], group["params"], strict=True))
        state: defaultdict[Any, Any] = defaultdict(dict)
        for param_index, values in saved["state"].items():
            key = parameters.get(param_index, param_index)
            # Clone views, or all of the shared memory behind them would be saved. Do not clone an Embedding's state,
            # which may exceed the RAM.
            state[key] = values if is_active_rows_weight(key) else tree_map_only(Tensor, Tensor.clone, values)
        attributes = without_patched_methods(attributes) | {"state": state}
        # Some optimizers change their hyper-parameters in a step (e.g. Prodigy's ``d``). Replace ``param_groups`` only
        # if they have changed, since an outer optimizer may refer to them.
        pairs = list(zip(optimizer.param_groups, saved["param_groups"], strict=True))
        if any(
            value is not group.get(name)
            for group, saved_settings in pairs
            for name, value in saved_settings.items()
            if name != "params"
        ):
            attributes["param_groups"] = [
                saved_settings | {"params": group["params"]} for group, saved_settings in pairs
            ]
        return attributes

    vars(optimizer)["__getstate__"] = getstate


def hide_patches_from_pickle(item: object) -> None:
    """Patches ``item.__getstate__`` to leave out the methods that wrapping has replaced."""
    original_getstate = item.__getstate__

    def getstate() -> Any:
        attributes = original_getstate()
        return without_patched_methods(attributes) if isinstance(attributes, dict) else attributes

    vars(item)["__getstate__"] = getstate
