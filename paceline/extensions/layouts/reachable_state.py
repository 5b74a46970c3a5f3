"""Finds what the code of a model can read and change: attributes, containers, and variables that its functions use."""

from __future__ import annotations

import random
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from contextvars import ContextVar
from dis import get_instructions
from functools import cache
from threading import local
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from paceline.core.process.user_traceback import is_users_module

PLAIN = (type(None), bool, int, float, str, bytes, torch.dtype, torch.device)
_MOST = 200_000  # how many values are visited at most
_CODE = (ModuleType, type, FunctionType)
_OF_MODULES = vars(nn.Module()).keys() - {"training"}  # attributes that each module has, such as its hooks
_STRANGE = {*sys.stdlib_module_names, "torch", "paceline"}  # packages that are not searched for the model's state
_HOLDERS = (SimpleNamespace, Namespace, local)  # standard-library classes that may hold the script's values


def reached(roots: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yields all values, tensors and other objects that can be reached from ``roots``, with their names. Visits each
    object once."""
    known, todo = dict[int, Any](), deque(roots.items())
    for _ in range(_MOST):
        if not todo:
            return
        name, value = todo.popleft()
        if isinstance(value, PLAIN):
            yield name, value
        elif id(value) not in known:
            known[id(value)] = value
            yield name, value
            if not isinstance(value, Tensor):
                todo.extend((f"{name}.{key}", item) for key, item in parts_of(value))


def containers_of(model: nn.Module) -> list[Any]:
    """Returns all lists, dicts, sets and deques that the model's code can reach, including the ``__dict__`` of
    reachable objects."""
    values = [value for _, value in reached({"the model": model}) if not isinstance(value, (*PLAIN, *_CODE, Tensor))]
    with_attributes = [one for one in values if isinstance(one, nn.Module) or not _is_strange(type(one))]
    attributes = [its for one in with_attributes if isinstance(its := getattr(one, "__dict__", None), dict)]
    return [one for one in values if isinstance(one, list | dict | set | deque)] + attributes


def parts_of(value: Any) -> Iterator[tuple[str, Any]]:
    """Yields (name, child) for the items, attributes and variables that ``value`` directly refers to."""
    match value:
        case nn.Module():
            yield from (pair for pair in vars(value).items() if pair[0] not in _OF_MODULES)
            yield from (*value._parameters.items(), *value._buffers.items(), *value._modules.items())
            yield "class", type(value)
        case Mapping() | list() | tuple() | deque() | Set():
            yield "size", len(value)
            items = list(value.items()) if isinstance(value, Mapping) else enumerate(value)
            yield from ((str(key)[:40], item) for key, item in items)
        case np.ndarray():
            yield "values", hash(value.tobytes())
        case random.Random():
            yield "state", hash(value.getstate())
        case ContextVar():
            yield "value", value.get(None)
        case MethodType():
            yield from (("self", value.__self__), ("function", value.__func__))
        case FunctionType() if not _is_strange(value):
            yield from _variables(value)
        case type() if not _is_strange(value):
            is_own = is_users_module(value.__module__)
            yield from (
                (name, item)
                for name, item in vars(value).items()
                if (isinstance(item, FunctionType) and name != "__init__")
                or (is_own and name[:2] != "__" and not isinstance(item, _CODE))
            )
            yield from ((base.__name__, base) for base in value.__bases__)
        case object(__dict__=attributes) if isinstance(value, _HOLDERS) or not (
            isinstance(value, _CODE) or _is_strange(type(value))
        ):
            yield from [*attributes.items(), ("class", type(value))]


def _variables(function: FunctionType) -> Iterator[tuple[str, Any]]:
    """Yields (name, value) for the global and closure variables that ``function`` uses. Includes functions, classes and
    module attributes only if they come from the user's own files."""
    code, (variables, names) = function.__code__, _names_in(function.__code__)
    used = {name: function.__globals__[name] for name in variables if name in function.__globals__}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # raised if the variable has no value yet
            used[name] = cell.cell_contents
    for name, item in used.items():
        if not isinstance(item, _CODE):
            yield name, item
        elif isinstance(item, ModuleType):
            if is_users_module(item.__name__):
                inner = [(key, value) for key, value in vars(item).items() if key in names]
                yield from ((f"{name}.{key}", value) for key, value in inner if not isinstance(value, ModuleType))
        elif is_users_module(item.__module__ or ""):
            yield name, item


@cache
def _names_in(code: CodeType) -> tuple[frozenset[str], frozenset[str]]:
    """Returns two sets of names that ``code`` and its nested functions use: the global variables, and all names
    including attribute names."""
    inner = [_names_in(const) for const in code.co_consts if isinstance(const, CodeType)]
    variables = {step.argval for step in get_instructions(code) if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")}
    return (
        frozenset(variables).union(*(one for one, _ in inner)),
        frozenset(code.co_names).union(*(names for _, names in inner)),
    )


def _is_strange(value: Any) -> bool:
    return (value.__module__ or "").partition(".")[0] in _STRANGE
