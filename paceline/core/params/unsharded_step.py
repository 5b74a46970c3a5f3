"""Updates all parameters in one call, for custom and third-party optimizer classes.

Such a class may use a norm over all parameters, as LAMB does, or change numbers in its ``param_groups``, as Prodigy
changes ``d``. So a single process takes each step, though not always the same process. The changed numbers are
therefore kept in shared memory (core/params/optimizer_state.py), with the state of the group's first parameter:

    group.d     the value after the last step
    group.d=    the script's value before that step; if the script has set a new value since, that one is used
    group.f?    a flag (None, False or True) as a code; 0 unless a step has changed the script's value
    none.k      in any parameter's state: its item ``k`` is None
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

import msgspec
import torch
from torch import optim

from paceline.core.params import optimizer_probe, optimizers, step_collectives
from paceline.core.params.default_device import cpu_as_default_device
from paceline.core.params.flat_layout import DTYPES_BY_NAME, FlatLayout, ParameterEntry
from paceline.core.params.optimizers import OptimizerFromGroups, OptimizerStateItem, ParamGroup
from paceline.errors import ConfigError, UnshareableStateError
from paceline.protocol.lr_scaling import NO_SCALING

_GROUP_PREFIX = "group."
_USER_VALUE_SUFFIX = "="
_FLAG_SUFFIX = "?"
_FLAG_BY_CODE = {1.0: None, 2.0: False, 3.0: True}
_NONE_PREFIX = "none."
# Stored as the script's value of a tensor that is no hyper-parameter, such as the step count of torch-optimi 0.3.
_ANY_USER_VALUE = -math.inf
# State key: 1 if the parameter has no optimizer state of its own, only stored copies of ``param_groups`` values.
_ONLY_GROUP_VALUES_KEY = "group"
_NUM_TRIAL_STEPS = 4
_WHY = "any worker may take the next step, so the optimizer's state must be tensors and numbers in shared memory"
_FIX = "--pace local:8, where each worker has its own optimizer"


def clone_unsharded(source: Mapping[str, Any], optimizer_class: type, groups: list[ParamGroup]) -> optim.Optimizer:
    """Returns a new optimizer of class ``optimizer_class`` for ``groups``. If its steps change numbers in
    ``param_groups``, it keeps these in its state, so that workers can share them.
    """
    for group, user_group in zip(groups, source.get("param_groups", ()), strict=False):
        for key in user_group.keys() - group.keys():  # hyper-parameters that cannot be sent to other processes
            group[key] = user_group[key]
    return optimizers.clone_optimizer(source, _subclass_storing_hyperparams(optimizer_class), groups)


def describe_custom_optimizer_state(
    layout: FlatLayout,
    groups: list[ParamGroup],
    source: Mapping[str, Any],
    optimizer_class: type,
    existing: Sequence[Mapping[str, Any]],
) -> tuple[OptimizerStateItem, ...]:
    """Runs trial steps to find out which state a custom optimizer keeps, including numbers that it changes in
    ``param_groups``. Raises ConfigError if workers cannot share that state.
    """
    if not layout.entries:  # the optimizer has only dynamic embeddings, whose servers keep its state
        return ()
    try:
        # A compiled step would be compiled anew for each trial, and use up its limit of recompilations.
        with step_collectives.refuse_in_trial(optimizer_class.__name__), torch.compiler.set_stance("force_eager"):
            return _probe_state(layout, groups, source, optimizer_class, existing)
    except ConfigError as error:
        if error.fix:
            raise
        raise UnshareableStateError(error.what, why=_WHY, fix=_FIX) from None
    except Exception as error:  # the user's class may raise anything
        what = f"{optimizer_class.__name__} does not work with shared memory: {type(error).__name__}: {error}"
        raise UnshareableStateError(what, why=_WHY, fix=_FIX) from error


def _probe_state(
    layout: FlatLayout,
    groups: list[ParamGroup],
    source: Mapping[str, Any],
    optimizer_class: type,
    existing: Sequence[Mapping[str, Any]],
) -> tuple[OptimizerStateItem, ...]:
    def make_optimizer(trial_groups: list[ParamGroup]) -> optim.Optimizer:
        return clone_unsharded(source, optimizer_class, _with_cloned_tensors(trial_groups))

    def make_plain(trial_groups: list[ParamGroup]) -> optim.Optimizer:
        return optimizers.clone_optimizer(source, optimizer_class, _with_cloned_tensors(trial_groups))

    first_param_by_group = {entry.group_index: index for index, entry in reversed(list(enumerate(layout.entries)))}
    all_items: list[OptimizerStateItem] = []
    groups = _groups_in_train_mode(groups, source, optimizer_class)
    items_by_param = optimizer_probe.probe_custom_state(layout.entries, groups, make_optimizer)
    for index, (entry, items) in enumerate(zip(layout.entries, items_by_param, strict=True)):
        items += optimizer_probe.describe_param_state(existing[index], entry.shape)
        if index == first_param_by_group[entry.group_index]:
            items.append(OptimizerStateItem(index, _ONLY_GROUP_VALUES_KEY, "float", "float64", ()))
        else:
            items = [item for item in items if not item.key.startswith(_GROUP_PREFIX)]
        all_items += [
            msgspec.structs.replace(item, param_index=index)
            for item in {unique_item.key: unique_item for unique_item in items}.values()
        ]
    keys = frozenset(item.key for item in all_items)
    if not _can_resume_from_state_keys(layout, groups, make_optimizer, keys, make_plain):
        raise ConfigError(f"{optimizer_class.__name__} has state that workers cannot share")
    return tuple(all_items)


def _with_cloned_tensors(groups: list[ParamGroup]) -> list[ParamGroup]:
    """Keeps a trial step from changing a tensor in the script's groups, such as a step count that was loaded."""
    return [
        {key: value.clone() if isinstance(value, torch.Tensor) else value for key, value in group.items()}
        for group in groups
    ]


def first_param_index_per_group(items: Sequence[OptimizerStateItem]) -> list[int]:
    """Returns the index of each group's first parameter, whose state also stores the group's hyper-parameters."""
    return [item.param_index for item in items if item.key == _ONLY_GROUP_VALUES_KEY]


def copy_hyperparams_to_groups(groups: list[ParamGroup], states: Mapping[Any, Mapping[str, Any]]) -> None:
    """Sets the numbers in the script's ``param_groups`` to their values after the last step. The rate stays the
    script's unless that step has changed it: schedulers compute the next rate from it, also in a replay."""
    for group in groups:
        for tensor in group["params"]:
            for name, value in states.get(tensor, {}).items():
                if (
                    name.startswith(_GROUP_PREFIX)
                    and not name.endswith(_USER_VALUE_SUFFIX)
                    and not isinstance(value, torch.Tensor)
                    and (name != _GROUP_PREFIX + "lr" or value != states[tensor].get(name + _USER_VALUE_SUFFIX))
                ):
                    _set_group_hyperparam(group, name.removeprefix(_GROUP_PREFIX), value)


def strip_hyperparams_from_state(
    groups: list[ParamGroup], states: dict[Any, dict[str, Any]], *, into_groups: bool = False
) -> None:
    """Removes the ``param_groups`` values that are stored in the optimizer's state. If ``into_groups``, writes them
    back to the groups.
    """
    for group in groups:
        for tensor in group["params"]:
            _restore_none_items(states.get(tensor, {}))
            group_values = _pop_stored_hyperparams(states, tensor)
            if into_groups:
                _restore_group_hyperparams(group, group_values)


def invalidate_stored_hyperparams(
    optimizer: optim.Optimizer, parameters: Sequence[torch.Tensor], items: Sequence[OptimizerStateItem]
) -> None:
    """Makes the next step use the hyper-parameters just loaded into ``param_groups``, by invalidating their older
    copies in the state of ``parameters``. Stores loaded tensors there, since only plain values reach other processes.
    """
    group_by_param = {parameter: group for group in optimizer.param_groups for parameter in group["params"]}
    for item in items:
        parameter = parameters[item.param_index]
        state = optimizer.state.get(parameter)
        if state and item.key.startswith(_GROUP_PREFIX) and not item.key.endswith(_USER_VALUE_SUFFIX):
            state[item.key + _USER_VALUE_SUFFIX] = math.inf
            key = item.key.removeprefix(_GROUP_PREFIX)
            value = group_by_param.get(parameter, {}).get(key)
            if isinstance(value, torch.Tensor) and key not in optimizer.defaults:
                state[item.key] = value
                state[item.key + _USER_VALUE_SUFFIX] = _ANY_USER_VALUE


def _groups_in_train_mode(
    groups: list[ParamGroup], source: Mapping[str, Any], optimizer_class: type
) -> list[ParamGroup]:
    """Returns the hyper-parameters that apply during training. Schedule-free optimizers set them in ``train()``."""
    optimizer = clone_unsharded(source, optimizer_class, [group | {"params": []} for group in groups])
    if callable(getattr(optimizer, "train", None)):
        optimizer.train()  # type: ignore[attr-defined]
    return [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]


def _can_resume_from_state_keys(
    layout: FlatLayout,
    groups: list[ParamGroup],
    make_optimizer: OptimizerFromGroups,
    keys: frozenset[str],
    make_plain: OptimizerFromGroups,
) -> bool:
    """True if the state entries named in ``keys`` are all that a new optimizer object needs to continue training.
    Checks this with a few trial steps, using each group's smallest parameter of each dimensionality.
    """
    trial_entries = {
        (entry.group_index, len(entry.shape)): entry for entry in sorted(layout.entries, key=lambda item: -item.numel)
    }
    expected, actual = (
        _run_trial_steps(list(trial_entries.values()), groups, *variant)
        for variant in ((make_plain, None), (make_optimizer, keys))
    )
    return all(torch.allclose(item, other, equal_nan=True) for item, other in zip(expected, actual, strict=True))


def _run_trial_steps(
    entries: Sequence[ParameterEntry],
    groups: list[ParamGroup],
    make_optimizer: OptimizerFromGroups,
    shared_keys: frozenset[str] | None,
) -> list[torch.Tensor]:
    """Returns the parameters after a few steps. If ``shared_keys`` is None, one optimizer takes all steps. Otherwise
    each step uses a new optimizer, which inherits only these state keys."""
    generator = torch.Generator().manual_seed(0)
    tensors = [
        torch.randn(entry.shape, generator=generator, dtype=torch.float32, device="cpu").to(DTYPES_BY_NAME[entry.dtype])
        for entry in entries
    ]

    def make_groups() -> list[ParamGroup]:
        params_by_group = [
            [t for t, entry in zip(tensors, entries, strict=True) if entry.group_index == g] for g in range(len(groups))
        ]
        return [group | {"params": params} for group, params in zip(groups, params_by_group, strict=True)]

    with torch.random.fork_rng(devices=[]), cpu_as_default_device():
        torch.default_generator.manual_seed(0)  # some classes use random numbers
        optimizer = make_optimizer(make_groups())
        for _ in range(_NUM_TRIAL_STEPS):
            for tensor, entry in zip(tensors, entries, strict=True):
                gradient = torch.randn(tensor.shape, generator=generator, dtype=torch.float32, device="cpu").to(
                    tensor.dtype
                )
                tensor.grad = gradient.to_sparse(1) if entry.sparse_row_length else gradient
            optimizers.bind_empty_closure(optimizer.step)()
            if shared_keys is not None:
                carried_state = {
                    t: {key: value for key, value in state.items() if key in shared_keys}
                    for t, state in optimizer.state.items()
                }
                optimizer = make_optimizer(make_groups())
                optimizer.state.update(carried_state)
    return tensors


@cache
def _subclass_storing_hyperparams(optimizer_class: type) -> type:
    return type(optimizer_class.__name__, (HyperparamsInStateMixin, optimizer_class), {})


class HyperparamsInStateMixin(optim.Optimizer):
    """Keeps numbers that a step changes in ``param_groups`` as part of the optimizer's state."""

    paceline_scaling = NO_SCALING

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        groups = [group for group in self.param_groups if group["params"]]
        attributes = dict(vars(self))
        user_groups = [dict(group) for group in groups]
        user_numbers = [{key: _to_float_or_nan(value) for key, value in group.items()} for group in groups]
        none_items = [(state, key) for state in self.state.values() for key in _restore_none_items(state)]
        stored_groups = [_pop_stored_hyperparams(self.state, group["params"][0]) for group in groups]
        for group, stored in zip(groups, stored_groups, strict=True):
            _restore_group_hyperparams(group, stored)
        with step_collectives.mark_step(type(self).__name__), optimizers.scaled_in_place(groups, self.paceline_scaling):
            optimizers.bind_empty_closure(super().step)()
        changed = [name for name, value in vars(self).items() if attributes.get(name) is not value]
        changed += [key for state, key in none_items if state.get(key) is not None]
        for group, before, numbers, stored in zip(groups, user_groups, user_numbers, stored_groups, strict=True):
            state = self.state[group["params"][0]]
            if not state:
                state[_ONLY_GROUP_VALUES_KEY] = 1.0
            state.update({name: 0.0 for name in stored if name.endswith(_FLAG_SUFFIX)})
            for key, value in group.items():
                name = _GROUP_PREFIX + key
                is_tensor = isinstance(value, torch.Tensor)
                number = _to_float_or_nan(value)
                user_number = numbers.get(key, math.nan)
                if is_tensor or not math.isnan(number):
                    is_own_tensor = is_tensor and key not in self.defaults and number != user_number
                    state[name] = value if is_tensor else number
                    state[name + _USER_VALUE_SUFFIX] = (
                        _ANY_USER_VALUE if is_own_tensor and not math.isnan(number) else user_number
                    )
                # Shared memory has room only for the flags that exist after the first step.
                elif (code := _flag_code(group, key)) and (not stored or name + _FLAG_SUFFIX in stored):
                    user_code = _flag_code(before, key)
                    state[name + _FLAG_SUFFIX] = 0.0 if code == user_code else code
                    state[name + _FLAG_SUFFIX + _USER_VALUE_SUFFIX] = user_code
                elif before.get(key) is not value:
                    changed.append(key)
            group.clear()
            group.update(before)  # restores the script's values; the new values are in ``state``
        for state in self.state.values():
            if isinstance(state, dict):
                state.update({f"{_NONE_PREFIX}{key}": 1.0 for key, value in state.items() if value is None})
        if changed:
            what = f"{type(self).__name__} changes {changed[0]!r} in step(), in a way that workers cannot share"
            raise UnshareableStateError(what, why=_WHY, fix=_FIX)


def _restore_none_items(state: Any) -> list[str]:
    """Replaces the markers in a parameter's state by items that are None, and returns the keys of these items."""
    if not isinstance(state, dict):  # some classes keep a step count directly in ``optimizer.state``
        return []
    keys = [name.removeprefix(_NONE_PREFIX) for name in map(str, state) if name.startswith(_NONE_PREFIX)]
    for key in keys:
        del state[_NONE_PREFIX + key]
        state.setdefault(key, None)
    return [key for key in keys if state[key] is None]


def _pop_stored_hyperparams(states: dict[torch.Tensor, dict[str, Any]], tensor: torch.Tensor) -> dict[str, Any]:
    state = states.get(tensor, {})
    group_values = {key: state.pop(key) for key in list(state) if key.startswith(_GROUP_PREFIX)}
    if state.pop(_ONLY_GROUP_VALUES_KEY, 0.0):
        del states[tensor]
    return group_values


def _restore_group_hyperparams(group: ParamGroup, group_values: Mapping[str, Any]) -> None:
    """Sets the numbers in a group to their values after the last step, unless the script has changed them since."""
    for name, value in group_values.items():
        if not name.endswith(_USER_VALUE_SUFFIX):
            key = name.removeprefix(_GROUP_PREFIX)
            before = group_values.get(name + _USER_VALUE_SUFFIX, math.inf)
            is_flag = key.endswith(_FLAG_SUFFIX)
            now = _flag_code(group, key.removesuffix(_FLAG_SUFFIX)) if is_flag else _to_float_or_nan(group.get(key))
            is_own_tensor = before == _ANY_USER_VALUE and isinstance(value, torch.Tensor)
            if is_own_tensor or before == now or (math.isnan(before) and math.isnan(now)):
                _set_group_hyperparam(group, key, value)


def _set_group_hyperparam(group: ParamGroup, key: str, value: Any) -> None:
    if key.endswith(_FLAG_SUFFIX):
        if value in _FLAG_BY_CODE:
            group[key.removesuffix(_FLAG_SUFFIX)] = _FLAG_BY_CODE[value]
        return
    is_integer = isinstance(value, float) and value.is_integer() and not isinstance(group.get(key), float)
    group[key] = int(value) if is_integer else value


def _flag_code(group: ParamGroup, key: str) -> float:
    """Returns 0 if the group has no flag of this name."""
    return next((code for code, flag in _FLAG_BY_CODE.items() if key in group and group[key] is flag), 0.0)


def _to_float_or_nan(value: Any) -> float:
    is_scalar = isinstance(value, int | float) or (isinstance(value, torch.Tensor) and value.numel() == 1)
    return float(value) if is_scalar and not isinstance(value, bool) else math.nan
