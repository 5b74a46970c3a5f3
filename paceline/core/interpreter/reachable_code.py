"""Finds the user's code that can still run, from the script's present position and the objects that it holds.

The search marks objects as a garbage collector does, but enters a module only through the names that reached code
mentions. A reached class counts with all its methods, since a library may call any of them. The search misses a
function that only a library looks up by name, and a flag that only a library sets.
"""

from __future__ import annotations

import ast
import dis
import gc
import sys
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache, partial
from types import CodeType, FrameType, FunctionType, NoneType
from typing import Any

from paceline.core.interpreter.bytecode import reachable_instructions
from paceline.core.interpreter.stack_frames import UNSET, frame_locals, is_user_code, script_frames
from paceline.core.process.user_traceback import is_user_module, list_user_globals
from paceline.system.loaded_modules import module_globals
from paceline.system.source_files import parse_source_file

# Of a longer list or dict, such as a data set, only the first and last items are searched.
_MAX_ITEMS = 2000
# Enough references to get from a library's global variable, through a registry, to a method of a registered object.
_MAX_LIBRARY_DEPTH = 8
# Code that mentions one of these names may read or assign a name that it computes.
_READS_ANY_GLOBAL = frozenset(("globals", "locals", "eval", "exec"))
_READS_ANY_ATTRIBUTE = frozenset(("getattr", "vars", "__dict__"))
_ASSIGNS_ANY_NAME = frozenset(("setattr", "vars", "__dict__", "globals", "exec"))

_FindDisabledLines = Callable[[CodeType, Mapping[str, Any]], Collection[int]]


def find_reachable_code(skipped: Collection[CodeType]) -> dict[CodeType, set[int]]:
    """Returns the offsets of the instructions that can run. Does not enter the ``skipped`` functions, nor a branch
    whose flag is off and is assigned by no reachable code."""
    roots = _find_functions_held_by_libraries()
    all_branches = _CodeSearch(roots, skipped, lambda *_: ())
    if all_branches.mentioned_names & _ASSIGNS_ANY_NAME:
        return all_branches.offsets_by_code
    return _CodeSearch(roots, skipped, partial(_find_disabled_lines, all_branches.assigned_names)).offsets_by_code


def _find_functions_held_by_libraries() -> list[FunctionType]:
    """Returns the user's functions that a library's global variables lead to, such as global hooks."""
    globals_by_name = {name: module_globals(module) for name, module in list(sys.modules.items())}
    visited: dict[int, Any] = {id(each): each for each in globals_by_name.values()}
    level: list[Any] = [each for name, each in globals_by_name.items() if not is_user_module(name)]
    for _ in range(_MAX_LIBRARY_DEPTH):
        new = {id(each): each for each in filter(gc.is_tracked, gc.get_referents(*level)) if id(each) not in visited}
        visited |= new
        level = [each for each in new.values() if type(each) is not FrameType]
    return [each for each in visited.values() if type(each) is FunctionType and is_user_code(each.__code__)]


class _CodeSearch:
    def __init__(
        self, roots: Iterable[Any], skipped: Collection[CodeType], find_disabled_lines: _FindDisabledLines
    ) -> None:
        self._skipped = skipped
        self._find_disabled_lines = find_disabled_lines
        self.offsets_by_code = defaultdict[CodeType, set[int]](set)
        self.assigned_names = set[str]()
        self._pending = list(roots)
        self.mentioned_names = set[str]()
        self._user_globals_by_id = {id(each): each for each in list_user_globals()}
        self._module_attributes_by_name = defaultdict[str, list[Any]](list)  # of reached modules, until mentioned
        for frame in script_frames():
            variables = frame_locals(frame)
            self._pending += variables.values()
            self._add_code(frame.f_code, frame.f_globals, variables, frame.f_lasti)
        visited = {id(each): each for each in map(module_globals, list(sys.modules.values()))}
        self._visit_pending_values(visited)
        while self._module_attributes_by_name and self.mentioned_names & _READS_ANY_ATTRIBUTE:
            self._pending += self._module_attributes_by_name.popitem()[1]
            self._visit_pending_values(visited)

    def _visit_pending_values(self, visited: dict[int, Any]) -> None:
        while self._pending:
            value = self._pending.pop()
            if id(value) in visited or not gc.is_tracked(value) or type(value) is FrameType:
                continue
            visited[id(value)] = value
            if id(variables := module_globals(value)) in self._user_globals_by_id:
                for name, attribute in list(variables.items()):
                    is_mentioned = name in self.mentioned_names
                    (self._pending if is_mentioned else self._module_attributes_by_name[name]).append(attribute)
            if type(value) is FunctionType:
                visited[id(value.__globals__)] = value.__globals__
                self._add_code(value.__code__, value.__globals__, {})
            referents = gc.get_referents(value)
            del referents[_MAX_ITEMS:-_MAX_ITEMS]
            self._pending += referents

    def _add_code(
        self, code: CodeType, global_variables: Mapping[str, Any], local_variables: Mapping[str, Any], offset: int = 0
    ) -> None:
        if not is_user_code(code) or code in self._skipped or 0 in self.offsets_by_code[code]:
            return
        unknown = dict.fromkeys((*code.co_varnames, *code.co_cellvars, *code.co_freevars), UNSET)
        disabled_lines = self._find_disabled_lines(code, {**global_variables, **unknown, **local_variables})
        if any(start <= offset < stop and line in disabled_lines for start, stop, line in code.co_lines()):
            disabled_lines = ()  # the flag was on when this branch began
        for instruction in reachable_instructions(code, offset):
            if instruction.positions is None or instruction.positions.lineno not in disabled_lines:
                self.offsets_by_code[code].add(instruction.offset)
                self._add_names(instruction, global_variables)
                if isinstance(instruction.argval, CodeType):
                    self._add_code(instruction.argval, global_variables, {})

    def _add_names(self, instruction: dis.Instruction, global_variables: Mapping[str, Any]) -> None:
        """A string counts as a name that is both read and assigned, as by ``getattr`` and ``setattr``."""
        operands: Iterable[Any] = instruction.argval if type(instruction.argval) is tuple else [instruction.argval]
        for name in (each for each in operands if type(each) is str):
            if "STORE" in instruction.opname or instruction.opcode in dis.hasconst:
                self.assigned_names.add(name)
            if "_FAST" not in instruction.opname:
                self.mentioned_names.add(name)
                self._pending += [global_variables.get(name), *self._module_attributes_by_name.pop(name, ())]
            if name in _READS_ANY_GLOBAL and instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
                self._pending += global_variables.values()
            if instruction.opname == "IMPORT_NAME":
                self._pending.append(sys.modules.get(name))
            if instruction.opname == "IMPORT_FROM":  # of any module, since the import may be relative
                self._pending += [each.get(name) for each in self._user_globals_by_id.values()]


def _find_disabled_lines(assigned_names: Collection[str], code: CodeType, variables: Mapping[str, Any]) -> set[int]:
    """Returns the lines under ``if FLAG:`` or ``if args.flag and ...:``, where the flag is False, None or 0."""

    def read(node: ast.AST) -> Any:
        match node:
            case ast.Name(id=name) if name not in assigned_names:
                return variables.get(name, UNSET)
            case ast.Attribute(value=owner, attr=name) if name not in assigned_names and type(read(owner)) is Namespace:
                return vars(read(owner)).get(name, UNSET)
        return UNSET

    def is_off(test: ast.AST) -> bool:
        if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And):
            return any(map(is_off, test.values))
        return type(value := read(test)) in (bool, int, NoneType) and not value

    own_lines = {line for *_, line in code.co_lines()}
    branches = (each for each in _list_branches(code.co_filename) if each.lineno in own_lines and is_off(each.test))
    return {line for each in branches for line in range(each.body[0].lineno, (each.body[-1].end_lineno or 0) + 1)}


@cache
def _list_branches(file: str) -> list[ast.If]:
    return [node for node in ast.walk(parse_source_file(file)) if isinstance(node, ast.If)]
