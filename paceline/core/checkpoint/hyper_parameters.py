"""Applies hyper-parameters that the user has edited to an optimizer whose state comes from a checkpoint.

The values in a checkpoint cannot show an edit, since schedulers and the script change them all the time. So the
values that the script has given *before training* are saved too, and compared with those of the resumed script.
"""

from __future__ import annotations

import math
import warnings
from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec
import torch
from torch import optim
from torch.optim.lr_scheduler import LRScheduler, SequentialLR

from paceline.core.params import optimizers
from paceline.core.params.packing import Tensors, pack, unpack
from paceline.errors import ConfigError

Values = dict[str, Any]  # name -> value, as ``pack`` returns it
_KERNELS = ("fused", "foreach", "capturable", "differentiable")  # choose how a step is computed, not its result
_USUAL = ("lr", "weight_decay", "momentum", "betas")
_NOT_ARGUMENTS = ("_last_lr", "_schedulers", "_step_count", "optimizer")
_RATES = ("base_lrs", "max_lrs", "min_lrs", "base_values")  # a scheduler's learning rates; the last is timm's


class InitialValues(msgspec.Struct):
    """The hyper-parameters that a script has given to an optimizer and its schedulers before training."""

    kind: str  # the optimizer's class
    constructed: list[Values]  # each parameter group's values from the constructors of optimizer and schedulers
    # The same with what the script has assigned since; None if that may depend on the step at which it continues.
    assigned: list[Values] | None
    schedulers: list[tuple[str, Values]]  # the class and the state of each
    is_loaded: bool  # True if the script has loaded the values from a state dict
    is_finished: bool = False  # True if the optimizer has not stepped since the script wrapped a later one


def initial_values(
    optimizer: optim.Optimizer, schedulers: Sequence[Any], at_wrap: Sequence[Values], *, is_loaded: bool
) -> InitialValues:
    """Returns the values of an optimizer that has not trained yet. ``at_wrap``: its groups' values at ``run.wrap``.

    A scheduler's first rate, such as that of a warm-up, is replaced by the rate that the schedule is based on.
    """
    assigned = group_values(optimizer)
    constructed = [now | was for was, now in zip(at_wrap, assigned, strict=False)]
    last_rates = [optimizers.plain_value(one._last_lr) for one in schedulers if hasattr(one, "_last_lr")]
    is_scheduled = not last_rates or _rates(optimizer) in last_rates
    for group in (*constructed, *assigned) if is_scheduled else constructed:
        if schedulers and "initial_lr" in group:
            group["lr"] = group["initial_lr"]
    states = [(type(one).__qualname__, _packed(one.state_dict(), _NOT_ARGUMENTS)) for one in schedulers]
    return InitialValues(type(optimizer).__name__, constructed, assigned, states, is_loaded)


def group_values(optimizer: optim.Optimizer) -> list[Values]:
    return [_packed(group, _KERNELS) for group in optimizers.settings(optimizer)]


def _packed(values: Values, left_out: Collection[str]) -> Values:
    """Returns the values that JSON can hold. Tensors with one value, such as a learning rate, become numbers."""
    found = {}
    for name in values.keys() - set(left_out):
        tensors: Tensors = {}
        with suppress(ConfigError):
            packed = pack(optimizers.plain_value(values[name]), tensors, name)
            if not tensors:
                found[name] = packed
    return dict(sorted(found.items()))


def was_loaded(optimizer: optim.Optimizer) -> bool:
    """True if an optimizer that is not wrapped yet has loaded another one's state. False if it has loaded only its own
    fresh state, as in accelerate's ``prepare``."""
    # ``load_state_dict`` leaves ``params`` behind a group's hyper-parameters; the constructor puts it before them.
    keys = [key for key in optimizer.param_groups[0] if key == "params" or key in optimizer.defaults]
    rates = [optimizers.plain_value(group.get("initial_lr", group.get("lr"))) for group in optimizer.param_groups]
    is_fresh = not optimizer.state and optimizers.plain_value(optimizer.defaults.get("lr")) in rates
    return len(keys) > 1 and keys[-1] == "params" and not is_fresh


def has_other_values(optimizer: optim.Optimizer, state_dict: Values) -> bool:
    """True if loading ``state_dict`` changes the optimizer's hyper-parameters."""
    given = [_packed(group, _KERNELS) for group in state_dict["param_groups"]]
    return bool(group_differences(group_values(optimizer), given))


# --- comparing ---


def are_comparable(old: InitialValues, new: InitialValues) -> bool:
    """False if the script restores its progress itself, so that other values are no sign of an edit."""
    steps = ((was.get("last_epoch"), now.get("last_epoch")) for was, now in _scheduler_pairs(old, new))
    return not (old.is_loaded or new.is_loaded) and all(was == now for was, now in steps)


def differences(old: InitialValues, new: InitialValues) -> list[str]:
    """Returns each edit as a text, such as "lr 0.1 -> 0.01"."""
    found = [f"{old.kind} -> {new.kind}"] * (old.kind != new.kind) + group_differences(*compared_groups(old, new))
    if _classes(old) != _classes(new):
        found.append(f"scheduler {' + '.join(_classes(old)) or 'none'} -> {' + '.join(_classes(new)) or 'none'}")
    for kind, (was, now) in zip(_classes(new), _scheduler_pairs(old, new), strict=False):
        names = [name for name in _edited(was, now) if name not in ("base_lrs", "base_values") or not found]
        public = [name for name in names if not name.startswith("_")]
        found += [f"{kind}.{_shown(name, was, now)}" for name in public or names]
    return found


def compared_groups(old: InitialValues, new: InitialValues) -> tuple[list[Values], list[Values]]:
    if old.assigned is None or new.assigned is None:
        return old.constructed, new.constructed
    return old.assigned, new.assigned


def group_differences(old: Sequence[Values], new: Sequence[Values]) -> list[str]:
    """Returns each differing value as a text. Names its parameter groups, unless all have the same difference."""
    found: dict[str, list[str]] = {}
    for number, (was, now) in enumerate(zip(old, new, strict=False)):
        for name in _edited(was, now):
            if name != "initial_lr" or (was[name], now[name]) != (was.get("lr"), now.get("lr")):
                found.setdefault(_shown(name, was, now), []).append(str(number))
    return [
        text if len(where) == len(new) else f"{text} in group {' and '.join(where)}" for text, where in found.items()
    ]


def unused_values(optimizer: optim.Optimizer, own: Sequence[Values]) -> list[str]:
    """Returns as texts which of the script's ``own`` rates, momenta and weight decays the optimizer does not have."""
    usual = [{name: group[name] for name in _USUAL if name in group} for group in own]
    return group_differences(group_values(optimizer), usual)


def format_learning_rates(optimizer: optim.Optimizer) -> str:
    return " and ".join(dict.fromkeys(map(_text, _rates(optimizer))))


def _classes(values: InitialValues) -> list[str]:
    return [kind for kind, _ in values.schedulers]


def _scheduler_pairs(old: InitialValues, new: InitialValues) -> Iterator[tuple[Values, Values]]:
    if _classes(old) == _classes(new):
        yield from ((was, now) for (_, was), (_, now) in zip(old.schedulers, new.schedulers, strict=True))


def _edited(old: Values, new: Values) -> Values:
    return {name: unpack(value, {}) for name, value in new.items() if name in old and old[name] != value}


def _shown(name: str, old: Values, new: Values) -> str:
    return f"{name.lstrip('_')} {_text(unpack(old[name], {}))} -> {_text(unpack(new[name], {}))}"


def _text(value: Any) -> str:
    if isinstance(value, list | tuple) or hasattr(value, "elements"):  # MultiStepLR has a Counter of milestones
        return f"[{', '.join(map(_text, value))}]"
    return f"{value:.8g}" if isinstance(value, float) else str(value)


# --- applying ---


def revert_arguments(old: InitialValues, new: InitialValues) -> list[str]:
    """Sets the schedulers' arguments in ``new`` to those in ``old``, except for rates. Returns the undone edits."""
    before = differences(old, new)
    for was, now in _scheduler_pairs(old, new):
        now.update({name: was[name] for name in _edited(was, now) if name not in _RATES})
    return [text for text in before if text not in differences(old, new)]


def apply_edits(
    optimizer: optim.Optimizer,
    old: InitialValues,
    new: InitialValues,
    *,
    first: Sequence[Any],
    schedulers: Sequence[Any],
    own: Sequence[Values],
) -> None:
    """Applies the edits from ``old`` to ``new`` to an optimizer and its schedulers, which have a checkpoint's state.

    The learning rate becomes that of the edited schedule at the checkpoint's step. If no formula gives it, as with
    ``ReduceLROnPlateau`` or a rate that the script sets, it is scaled like the initial rate.

    ``first``: the schedulers that ``new`` describes, None for a discarded one. ``schedulers``: all that exist now.
    ``own``: the groups' values before the checkpoint's were loaded; they count if the script has other schedulers now.
    """
    leading = [one for one in schedulers if _are_close(_formula(one), _rates(optimizer))]
    edits, factors = [], []
    for group, was, now in zip(optimizer.param_groups, *compared_groups(old, new), strict=False):
        edits.append(edit := _edited(was, now))
        factors.append(factor := _factor(was.get("lr"), now.get("lr")))
        if factor is not None and float(group["lr"]) != was["lr"]:
            edit["lr"] = float(group["lr"]) * factor
        if factor is not None and "initial_lr" in group and "initial_lr" not in now:
            edit["initial_lr"] = float(group["initial_lr"]) * factor
        if now.get("initial_lr") not in (None, now.get("lr")):  # the script has overwritten the scheduler's rate
            leading = []
    if _classes(old) != _classes(new):
        edits, leading = [{name: unpack(value, {}) for name, value in group.items()} for group in own], []
    _set(optimizer, edits)
    for scheduler, (was, now) in zip(first, _scheduler_pairs(old, new), strict=False):
        if scheduler is not None and (edited := _edited(was, now)):
            scheduler.load_state_dict(scheduler.state_dict() | edited)
    for scheduler in (one for one in schedulers if one not in first):  # created during training
        for place, factor in enumerate(factors[: len(getattr(scheduler, "base_lrs", ()))]):
            scheduler.base_lrs[place] = scheduler.base_lrs[place] * (1.0 if factor is None else factor)
    if leading:
        leading += [_active_part(one) for one in schedulers if isinstance(one, SequentialLR)]
    if leading and (scheduled := _formula(leading[-1])):
        _set(optimizer, [{"lr": rate} for rate in scheduled])
    for scheduler in schedulers:
        if hasattr(scheduler, "_last_lr"):
            scheduler._last_lr = _rates(optimizer)


def _active_part(sequence: SequentialLR) -> LRScheduler:
    """Returns the scheduler whose turn it is, and sets its step count by the milestones, which may have been edited."""
    starts = [0, *sequence._milestones]
    place = bisect_right(starts, sequence.last_epoch) - 1
    part = sequence._schedulers[place]
    part.last_epoch = sequence.last_epoch - starts[place]
    return part


def _set(optimizer: optim.Optimizer, edits: Sequence[Values]) -> None:
    unedited: list[Values] = [{}] * (len(optimizer.param_groups) - len(edits))
    optimizers.load_settings(optimizer, [*map(optimizers.restore, edits[: len(optimizer.param_groups)]), *unedited])


def _rates(optimizer: optim.Optimizer) -> list[float]:
    return [float(group.get("lr") or 0.0) for group in optimizer.param_groups]


def _factor(was: Any, now: Any) -> float | None:
    """Returns the ratio of a new learning rate to the old one; None if there is no such number."""
    return now / was if isinstance(was, int | float) and isinstance(now, int | float) and was else None


def _formula(scheduler: Any) -> list[float]:
    """Returns the rates that a scheduler's formula gives for its current step; empty if it has none, or waits for its
    turn in a ``SequentialLR``."""
    # ``get_lr`` warns outside of ``step``. It raises in schedulers without a formula, and beyond the last step.
    with warnings.catch_warnings(action="ignore"), torch.no_grad(), suppress(Exception):
        if scheduler.last_epoch >= 0:
            return [float(rate) for rate in getattr(scheduler, "_get_closed_form_lr", scheduler.get_lr)()]
    return []


def _are_close(one: Sequence[float], other: Sequence[float]) -> bool:
    pairs = zip(one, other, strict=False)
    return len(one) == len(other) and all(math.isclose(a, b, rel_tol=1e-5, abs_tol=1e-14) for a, b in pairs)
