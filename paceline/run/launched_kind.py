"""Decides whether a function of ``paceline.launch`` is written for torchrun, by the names in the code that it uses."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType

from paceline.core.interpreter.stack_frames import cell_value, is_user_code
from paceline.core.process.user_traceback import defining_module_name, is_user_module

_TORCHRUN_NAMES = frozenset(
    ("accelerate", "lightning", "pytorch_lightning", "lightning_fabric", "distributed", "DistributedDataParallel",
     "RANK", "LOCAL_RANK", "WORLD_SIZE")
)  # fmt: skip


def is_written_for_torchrun(values: Sequence[object]) -> bool:
    """``values``: the function and its arguments. False if they use paceline, or nothing that needs torchrun."""
    names = {part for name in _iter_used_names(values) for part in name.split(".")}
    has_trainer = any(name.endswith("Trainer") for name in names)
    return "paceline" not in names and (has_trainer or not names.isdisjoint(_TORCHRUN_NAMES))


def _iter_used_names(values: Sequence[object]) -> Iterator[str]:
    """Follows the user's functions and classes, and yields the full names of other modules' ones."""
    pending = list(values)
    seen = dict[int, object]()
    used_names = set[str]()
    while pending:
        if id(value := pending.pop()) in seen:
            continue
        seen[id(value)] = value
        if isinstance(value, FunctionType) and is_user_code(value.__code__):
            names = [*_iter_code_names(value.__code__)]
            yield from names
            used_names.update(names)
            pending += [*map(value.__globals__.get, names), *map(cell_value, value.__closure__ or ())]
        elif isinstance(value, partial):
            pending += [value.func, *value.args, *value.keywords.values()]
        elif isinstance(value, MethodType):
            pending += [value.__func__, value.__self__]
        elif isinstance(value, ModuleType):
            yield value.__name__
            pending += map(vars(value).get, used_names) if is_user_module(value.__name__) else ()
        elif isinstance(value, type) and is_user_module(defining_module_name(value)):
            pending += [*vars(value).values(), *value.__bases__]
        elif isinstance(value, type | FunctionType):
            yield f"{value.__module__}.{value.__name__}"
        else:
            pending.append(type(value))


def _iter_code_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _iter_code_names(constant)
        elif isinstance(constant, str) and constant.isupper():
            yield constant
