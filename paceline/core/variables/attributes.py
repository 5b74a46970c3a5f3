"""Decides which objects hold state of the script, and reads and writes their attributes without running their code."""

from __future__ import annotations

import argparse
import dataclasses
from functools import cache
from types import FunctionType, MemberDescriptorType, MethodType, SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Subset

from paceline.core.process.user_traceback import is_users_module, module_of
from paceline.core.variables.frames import UNSET, cell_value, is_users_code

_PLAIN_CLASSES = (SimpleNamespace, argparse.Namespace, nn.Module, torch.amp.GradScaler)
_DATASET_HOLDERS = (DataLoader, Subset, ConcatDataset)
# Every module has these for its hooks and its mode.
_OF_ANY_MODULE = frozenset(vars(nn.Module())) - {"_parameters", "_buffers", "_modules"}


def attributes_of(value: Any) -> dict[str, Any] | None:
    """Returns the attributes of the user's object or class, or the variables that a function has captured. Returns
    None for an object of a library, unless it is a module of a network or only holds attributes."""
    kind: type = type(value)
    if kind is FunctionType:
        if not (value.__closure__ and is_users_code(value.__code__)):
            return None
        cells = zip(value.__code__.co_freevars, map(cell_value, value.__closure__), strict=True)
        return {name: held for name, held in cells if held is not UNSET}
    if kind is MethodType:
        return {"__self__": value.__self__}
    if issubclass(kind, type):
        if not is_users_module(module_of(value)):
            return None
        own = vars(value).items()
        return {name: one for name, one in own if not name.startswith(("__", "_abc")) and not _is_descriptor(one)}
    if issubclass(kind, _DATASET_HOLDERS):
        return {name: vars(value)[name] for name in ("dataset", "datasets", "collate_fn") if name in vars(value)}
    if not has_plain_attributes(kind):  # type: ignore[arg-type]
        return None
    found = dict(vars(value)) if kind.__dictoffset__ else {}
    if issubclass(kind, nn.Module):
        return {name: found[name] for name in found if name not in _OF_ANY_MODULE}
    return found | {name: getattr(value, name) for name in _slots(kind) if hasattr(value, name)}  # type: ignore[arg-type]


def set_attribute(holder: Any, name: str, value: Any) -> None:
    """Sets one of the attributes that ``attributes_of`` returns, also of a frozen dataclass. ``UNSET`` deletes it."""
    kind: type = type(holder)
    if isinstance(holder, FunctionType):
        assert holder.__closure__ is not None
        holder.__closure__[holder.__code__.co_freevars.index(name)].cell_contents = value
    elif isinstance(holder, type):
        type.__delattr__(holder, name) if value is UNSET else type.__setattr__(holder, name, value)
    elif name in _slots(kind):
        object.__delattr__(holder, name) if value is UNSET else object.__setattr__(holder, name, value)
    elif value is UNSET:
        vars(holder).pop(name, None)
    else:
        vars(holder)[name] = value


@cache
def has_plain_attributes(kind: type) -> bool:
    if is_users_module(module_of(kind)):
        return True
    is_paceline = module_of(kind).startswith("paceline.")
    return not is_paceline and (issubclass(kind, _PLAIN_CLASSES) or dataclasses.is_dataclass(kind))


@cache
def _slots(kind: type) -> tuple[str, ...]:
    bases = (base for base in kind.__mro__ if "__slots__" in vars(base))
    return tuple(name for base in bases for name, one in vars(base).items() if type(one) is MemberDescriptorType)


def _is_descriptor(value: Any) -> bool:
    return hasattr(type(value), "__get__")
