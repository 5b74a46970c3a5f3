"""Reads the numeric variables that a script's training loop keeps between batches, such as its own step counter."""

from __future__ import annotations

import ast
import linecache
import sys
from collections.abc import Callable, Iterator
from functools import cache
from types import CodeType, FrameType
from typing import Any

from paceline.engine.process.carried_names import Carried, find
from paceline.engine.process.user_traceback import is_users, is_users_module

Number = bool | int | float | None  # None: the script has not computed the value yet, such as its best loss

_OPTIMIZED = 1  # CO_OPTIMIZED in ``co_flags``: set for functions, whose local variables are not kept in a dict
_SEES_VARIABLES = frozenset(("locals", "vars", "dir", "eval", "exec"))


class ScriptNumbers:
    """Reads the training loop's numeric variables from the call stack. Use it while the script waits for a batch."""

    def __init__(self, is_left_out: Callable[[Any], bool]) -> None:
        """``is_left_out`` returns True for objects whose attributes must not be read."""
        self._is_left_out = is_left_out
        # The script's functions that keep numbers between batches, innermost first: (code object, variable names,
        # distance in stack frames from the previous item). Found once per epoch, since inspecting every frame is slow.
        self._places: list[tuple[CodeType, Carried, int]] = []

    def find(self) -> None:
        """Finds the script's functions on the call stack that keep numeric variables between batches."""
        frames, found, is_in_loop = list(_frames()), list[tuple[int, CodeType, Carried]](), False
        for place, frame in reversed(list(enumerate(frames))):
            if is_users(frame.f_code.co_filename):
                carried = _carried(frame.f_code.co_filename, frame.f_lineno, is_in_loop)
                is_in_loop |= carried.is_loop
                if carried.names or carried.asked:
                    found.insert(0, (place, frame.f_code, carried))
        before = [place for place, _, _ in found[:1] + found[:-1]]
        self._places = [(code, names, place - last) for (place, code, names), last in zip(found, before, strict=True)]

    def numbers_by_name(self) -> dict[str, Number]:
        """Returns the values of the loop's numeric variables by name, such as ``step`` or ``self.step``."""
        found = self._read()
        if found is None:  # the call stack has changed since the last ``find``, for example for another loader
            self.find()
            found = self._read()
        return found or {}

    def _read(self) -> dict[str, Number] | None:
        found: dict[str, Number] = {}
        frame: FrameType | None = sys._getframe(1)
        while self._places and frame is not None and frame.f_code is not self._places[0][0]:
            frame = frame.f_back
        for code, carried, calls in self._places:
            for _ in range(calls):
                frame = frame.f_back if frame is not None else None
            if frame is None or frame.f_code is not code:
                return None
            for name, value in _values(frame, carried, self._is_left_out):
                if is_number(value):
                    found.setdefault(name, value)
        return found


def is_number(value: object) -> bool:
    """True for values that can be recorded: None, a bool, a 64-bit int, or a float other than NaN."""
    kind = type(value)
    return value == value if kind is float else value is None or (kind in (bool, int) and abs(value) < 2**63)  # type: ignore[arg-type]


def variables() -> dict[str, Any]:
    """Returns the variables of the script's running functions and of its main module, by name.

    ``self`` is replaced by its attributes, such as ``self.model``.
    """
    found: dict[str, Any] = {}
    for frame in _frames():
        code = frame.f_code
        if not is_users(code.co_filename):
            continue
        own = (*code.co_varnames, *code.co_cellvars, *code.co_freevars)
        names = set(own if code.co_flags & _OPTIMIZED else frame.f_globals)
        here = _variables(frame, names, frozenset())
        if "self" in here:
            here |= {f"self.{name}": value for name, value in getattr(here.pop("self"), "__dict__", {}).items()}
        found = here | found
    return found


def attributes_of_users_object(item: Any) -> list[Any]:
    """Returns the attributes of an object of the user's own class; nothing for other objects."""
    return list(getattr(item, "__dict__", {}).values()) if is_users_module(type(item).__module__) else []


def _frames() -> Iterator[FrameType]:
    """Yields the stack frames above the caller, innermost first.

    Skips the caller's own frame: a frame that refers to itself would keep all frames and their variables, such as a
    loader's iterator, in memory.
    """
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        yield frame
        frame = frame.f_back


@cache
def _carried(file: str, line: int, is_called_in_loop: bool) -> Carried:
    tree = _tree(file)
    return Carried() if tree is None else find(tree, line, is_called_in_loop=is_called_in_loop)


@cache
def _tree(file: str) -> ast.Module | None:
    try:
        return ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):
        return None


def _values(frame: FrameType, carried: Carried, is_left_out: Callable[[Any], bool]) -> Iterator[tuple[str, Any]]:
    roots = {name.partition(".")[0] for name in (*carried.names, *carried.asked)}
    known = _variables(frame, roots, carried.of_module)
    for name in carried.names:
        root, *attributes = name.split(".")
        value = known.get(root)
        for attribute in attributes:
            value = None if is_left_out(value) else getattr(value, "__dict__", {}).get(attribute)
        yield name, value
    for name in carried.asked:
        value = known.get(name)
        if is_users_module(type(value).__module__) and not is_left_out(value):
            yield from ((f"{name}.{attribute}", its) for attribute, its in getattr(value, "__dict__", {}).items())


def _variables(frame: FrameType, names: set[str], of_module: frozenset[str]) -> dict[str, Any]:
    """Returns the values of the variables ``names`` in this stack frame, without those that are not defined."""
    code, held = frame.f_code, frame.f_globals
    if not code.co_flags & _OPTIMIZED:
        return {name: held[name] for name in names if name in held}
    found = {name: held[name] for name in names & of_module if name in held}
    if not _SEES_VARIABLES.isdisjoint(code.co_names):
        # Skip the locals: before Python 3.13, reading ``f_locals`` changes the dict that the script got from
        # ``locals()``.
        return found
    own = frame.f_locals
    found |= {name: own[name] for name in names - of_module if name in own}
    if type(own) is dict:
        own.clear()  # before Python 3.13, ``f_locals`` is a copy that would keep the script's tensors alive
    return found
