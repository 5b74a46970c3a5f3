"""Updates all parameters in one call, for optimizer classes that torch does not ship.

Such a class may use a norm over all parameters, as LAMB does, or change numbers in its ``param_groups``, as Prodigy
changes ``d``. So a single process takes each step, though not always the same process. The changed numbers are
therefore kept in shared memory (core/params/state.py), with the state of the group's first parameter:

    group.d     the value after the last step
    group.d=    the script's value before that step; if the script has set a new value since, that one is used
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cache, partial
from typing import Any

import msgspec
import torch
from torch import optim

from paceline.core.params import optimizer_probe, optimizers
from paceline.core.params.flat_layout import DTYPES, FlatLayout, ParameterEntry
from paceline.core.params.optimizers import Group, MakeForGroups, StateItem
from paceline.errors import ConfigError

_GROUP, _AS_SET = "group.", "="
# State key: 1 if the parameter has no optimizer state of its own, only stored copies of ``param_groups`` values.
_ALONE = "group"
_TRIED_STEPS = 4
_WHY = "any worker may take the next step, so the optimizer's state must be tensors and numbers in shared memory"
_FIX = "--pace local:8, where each worker has its own optimizer"


def clone(source: Mapping[str, Any], kind: type, groups: list[Group]) -> optim.Optimizer:
    """Returns a new optimizer of class ``kind`` for ``groups``. Numbers that its steps change in ``param_groups`` are
    kept in its state, so that workers can share them.
    """
    for group, own in zip(groups, source.get("param_groups", ()), strict=False):
        for key in own.keys() - group.keys():  # hyper-parameters that cannot be sent to other processes
            group[key] = own[key]
    return optimizers.clone(source, _class_of(kind), groups)


def describe_state(
    table: FlatLayout,
    groups: list[Group],
    source: Mapping[str, Any],
    kind: type,
    existing: Sequence[Mapping[str, Any]],
) -> tuple[StateItem, ...]:
    """Finds by trial steps which state a custom optimizer keeps, including numbers that it changes in ``param_groups``.
    Raises ConfigError if workers cannot share that state.
    """
    make = partial(clone, source, kind)
    first = {entry.group: index for index, entry in reversed(list(enumerate(table.entries)))}
    found: list[StateItem] = []
    try:
        groups = _in_training(groups, source, kind)
        for index, entry in enumerate(table.entries):
            items = optimizer_probe.probe(entry, groups[entry.group], make, elementwise=False)
            items += optimizer_probe.items_of(existing[index], entry.shape)
            if index == first[entry.group]:
                items.append(StateItem(index, _ALONE, "float", "float64", ()))
            else:
                items = [item for item in items if not item.key.startswith(_GROUP)]
            found += [msgspec.structs.replace(item, param=index) for item in {one.key: one for one in items}.values()]
        keys = frozenset(item.key for item in found)
        if not _can_be_handed_over(table, groups, make, keys, partial(optimizers.clone, source, kind)):
            raise ConfigError(f"{kind.__name__} has state that workers cannot share")
    except ConfigError as error:
        raise ConfigError(error.what, why=_WHY, fix=_FIX) from None
    except Exception as error:  # the user's class may raise anything
        what = f"{kind.__name__} does not work with shared memory: {type(error).__name__}: {error}"
        raise ConfigError(what, why=_WHY, fix=_FIX) from error
    return tuple(found)


def kept_with(items: Sequence[StateItem]) -> list[int]:
    """Returns the index of each group's first parameter, whose state also stores the group's hyper-parameters."""
    return [item.param for item in items if item.key == _ALONE]


def show_numbers(groups: list[Group], states: Mapping[Any, Mapping[str, Any]]) -> None:
    """Sets the numbers in the script's ``param_groups`` to their values after the last step."""
    for group in groups:
        for tensor in group["params"]:
            for name, value in states.get(tensor, {}).items():
                if name.startswith(_GROUP) and not name.endswith(_AS_SET) and not isinstance(value, torch.Tensor):
                    _set(group, name.removeprefix(_GROUP), value)


def sort_out(groups: list[Group], states: dict[Any, dict[str, Any]], *, into_groups: bool = False) -> None:
    """Removes the ``param_groups`` values that are stored in the optimizer's state. If ``into_groups``, writes them
    back to the groups.
    """
    for group in groups:
        for tensor in group["params"]:
            numbers = _take_numbers(states, tensor)
            if into_groups:
                _restore_numbers(group, numbers)


def forget_numbers(states: Sequence[dict[str, Any]], items: Sequence[StateItem]) -> None:
    """Makes the next step use the hyper-parameters just loaded into ``param_groups``, by invalidating their older
    copies in ``states``, the optimizer state of each parameter.
    """
    for item in items:
        if item.key.startswith(_GROUP) and item.key.endswith(_AS_SET) and states[item.param]:
            states[item.param][item.key] = math.inf


def _in_training(groups: list[Group], source: Mapping[str, Any], kind: type) -> list[Group]:
    """Returns the hyper-parameters that apply during training. Schedule-free optimizers set them in ``train()``."""
    made = clone(source, kind, [group | {"params": []} for group in groups])
    if callable(getattr(made, "train", None)):
        made.train()  # type: ignore[attr-defined]
    return [{key: value for key, value in group.items() if key != "params"} for group in made.param_groups]


def _can_be_handed_over(
    table: FlatLayout, groups: list[Group], make: MakeForGroups, keys: frozenset[str], make_plain: MakeForGroups
) -> bool:
    """True if the state entries named in ``keys`` are all that a new optimizer object needs to continue training.
    Checks this with a few trial steps, on the smallest parameter per group and number of dimensions.
    """
    tried = {(entry.group, len(entry.shape)): entry for entry in sorted(table.entries, key=lambda one: -one.size)}
    once, each = (_take_steps(list(tried.values()), groups, *how) for how in ((make_plain, None), (make, keys)))
    return all(torch.allclose(one, other, equal_nan=True) for one, other in zip(once, each, strict=True))


def _take_steps(
    entries: Sequence[ParameterEntry], groups: list[Group], make: MakeForGroups, shared: frozenset[str] | None
) -> list[torch.Tensor]:
    """Returns the parameters after a few steps. ``shared``: names of the state to keep when a new optimizer takes each
    step; None if one optimizer takes all steps."""
    generator = torch.Generator().manual_seed(0)
    tensors = [torch.randn(entry.shape, generator=generator).to(DTYPES[entry.dtype]) for entry in entries]

    def given() -> list[Group]:
        of = [[t for t, entry in zip(tensors, entries, strict=True) if entry.group == g] for g in range(len(groups))]
        return [group | {"params": params} for group, params in zip(groups, of, strict=True)]

    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)  # some classes use random numbers
        made = make(given())
        for _ in range(_TRIED_STEPS):
            for tensor, entry in zip(tensors, entries, strict=True):
                gradient = torch.randn(tensor.shape, generator=generator).to(tensor.dtype)
                tensor.grad = gradient.to_sparse(1) if entry.row else gradient
            made.step()
            if shared is not None:
                kept = {t: {key: value for key, value in had.items() if key in shared} for t, had in made.state.items()}
                made = make(given())
                made.state.update(kept)
    return tensors


@cache
def _class_of(kind: type) -> type:
    return type(kind.__name__, (_Together, kind), {})


class _Together(optim.Optimizer):
    """Keeps numbers that a step changes in ``param_groups`` as part of the optimizer's state."""

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        groups = [group for group in self.param_groups if group["params"]]
        attributes, as_set = dict(vars(self)), [dict(group) for group in groups]
        numbers = [{key: _number(value) for key, value in group.items()} for group in groups]
        for group in groups:
            _restore_numbers(group, _take_numbers(self.state, group["params"][0]))
        super().step()
        changed = [name for name, value in vars(self).items() if attributes.get(name) is not value]
        for group, before, set_to in zip(groups, as_set, numbers, strict=True):
            state = self.state[group["params"][0]]
            if not state:
                state[_ALONE] = 1.0
            for key, value in list(group.items()):
                is_tensor = isinstance(value, torch.Tensor)
                if is_tensor or not math.isnan(_number(value)):
                    state[_GROUP + key] = value if is_tensor else float(value)
                    state[_GROUP + key + _AS_SET] = set_to.get(key, math.nan)
                elif before.get(key) is not value:
                    changed.append(key)
            group.clear()
            group.update(before)  # restores the script's values; the new values are in ``state``
        if changed:
            what = f"{type(self).__name__} changes {changed[0]!r} in step(), which is neither a tensor nor a number"
            raise ConfigError(what, why=_WHY, fix=_FIX)


def _take_numbers(states: dict[torch.Tensor, dict[str, Any]], tensor: torch.Tensor) -> dict[str, Any]:
    state = states.get(tensor, {})
    numbers = {key: state.pop(key) for key in list(state) if key.startswith(_GROUP)}
    if state.pop(_ALONE, 0.0):
        del states[tensor]
    return numbers


def _restore_numbers(group: Group, kept: Mapping[str, Any]) -> None:
    """Sets the numbers in a group to their values after the last step, unless the script has changed them since."""
    for name, value in kept.items():
        if not name.endswith(_AS_SET):
            key = name.removeprefix(_GROUP)
            before, now = kept[name + _AS_SET], _number(group.get(key))
            if before == now or (math.isnan(before) and math.isnan(now)):
                _set(group, key, value)


def _set(group: Group, key: str, value: Any) -> None:
    is_whole = isinstance(value, float) and value.is_integer() and not isinstance(group.get(key), float)
    group[key] = int(value) if is_whole else value


def _number(value: Any) -> float:
    """Returns the value as a float; NaN if it is not a number."""
    is_one = isinstance(value, int | float) or (isinstance(value, torch.Tensor) and value.numel() == 1)
    return float(value) if is_one and not isinstance(value, bool) else math.nan
