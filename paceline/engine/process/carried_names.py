"""Finds the variables of a script's loop that persist from batch to batch and affect what the script does.

Analyzes the source and runs nothing. For example, ``step`` in ``step += 1`` is found if it sets a learning rate or ends
the loop. Variables that each epoch resets, or that are only printed or logged, are ignored.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

# Names of functions and methods that only print, log or collect their arguments.
_SHOWS = re.compile(
    "add(_(figure|histogram|images?|scalars?|text))?|append|critical|debug|display|error|extend|flush|info|"
    "log(_metrics?)?|print|reset|set_description|set_postfix(_str)?|track|update|warn(ing)?|write(row)?"
)
_Function = ast.FunctionDef | ast.AsyncFunctionDef
_Scope = _Function | ast.Module
_Loop = ast.For | ast.AsyncFor | ast.While


@dataclass(frozen=True)
class Carried:
    """The variables whose values a function keeps from one batch to the next, such as ``step`` and ``self.step``."""

    names: tuple[str, ...] = ()
    is_loop: bool = False  # True if the analyzed line is inside a loop of this function
    of_module: frozenset[str] = frozenset()  # names that a ``global`` statement makes variables of the module
    asked: tuple[str, ...] = ()  # objects that decide when the loop ends, such as ``stopper`` in ``if stopper(loss)``


def find(tree: ast.Module, line: int, *, is_called_in_loop: bool) -> Carried:
    """Returns the variables that persist between batches in the function that contains ``line``.

    ``is_called_in_loop``: True if an outer loop calls this function, so that only attributes and globals persist.
    """
    scope = _innermost(tree, line)
    loop = next((node for node in _statements(scope.body) if isinstance(node, _Loop) and _contains(node, line)), None)
    if loop is None and not is_called_in_loop:
        return Carried()
    flow = _Flow()
    flow.follow(scope.body if is_called_in_loop or loop is None else [loop], frozenset())
    shared = frozenset(name for node in _statements(scope.body) if isinstance(node, ast.Global) for name in node.names)
    names = sorted(name for name in flow.carried() if not is_called_in_loop or "." in name or name in shared)
    return Carried(tuple(names), loop is not None, shared, () if is_called_in_loop else flow.asked())


def _innermost(tree: ast.Module, line: int) -> _Scope:
    around = [node for node in ast.walk(tree) if isinstance(node, _Function) and _contains(node, line)]
    return max(around, key=lambda node: node.lineno, default=tree)


def _contains(node: ast.stmt, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or node.lineno)


def _statements(body: Iterable[ast.stmt]) -> Iterable[ast.stmt]:
    """Yields all nested statements, outer ones first. Does not descend into function and class definitions."""
    for node in body:
        yield node
        if not isinstance(node, _Function | ast.ClassDef):
            for _, value in ast.iter_fields(node):
                for part in value if isinstance(value, list) else ():
                    if isinstance(part, ast.stmt):
                        yield from _statements([part])
                    elif isinstance(part, ast.ExceptHandler | ast.match_case):
                        yield from _statements(part.body)


class _Flow:
    """Data-flow analysis: records which variables each variable is computed from, in execution order."""

    def __init__(self) -> None:
        self._assigned: set[str] = set()  # names that have certainly been written so far
        self._read_early: set[str] = set()  # names that may be read before they are written
        self._written: set[str] = set()
        self._sources: defaultdict[str, set[str]] = defaultdict(set)  # name -> names that it is computed from
        self._acts: set[str] = set()  # names that affect more than printing or logging
        self._ends: set[str] = set()  # names that decide when a loop ends

    def carried(self) -> set[str]:
        acts, before = set(self._acts), -1
        while len(acts) > before:
            before = len(acts)
            acts |= {source for name in acts for source in self._sources.get(name, ())}
        return self._written & self._read_early & acts

    def asked(self) -> tuple[str, ...]:
        return tuple(sorted(name for name in self._ends - self._written if "." not in name))

    def follow(self, body: Sequence[ast.stmt], guards: frozenset[str]) -> None:
        """Analyzes the statements in order. ``guards``: the variables that decide whether these statements run."""
        for node in body:
            self._follow(node, guards)

    def _follow(self, node: ast.stmt, guards: frozenset[str]) -> None:
        match node:
            case ast.Assign(targets=targets, value=value):
                self._assign(targets, self._read(value), guards)
            case ast.AnnAssign(target=target, value=ast.expr() as value):
                self._assign([target], self._read(value), guards)
            case ast.AugAssign(target=target, value=value):
                self._assign([target], self._read(target) | self._read(value), guards)
            case ast.Expr(value=value):
                read = self._read(value)
                if not _only_shows(value):
                    self._acts |= read | guards
            case ast.If(test=test, body=body, orelse=orelse):
                inner, before = guards | self._read(test), set(self._assigned)
                self.follow(body, inner)
                one, self._assigned = self._assigned, before
                self.follow(orelse, inner)
                if not _leaves(body):
                    self._assigned = one if _leaves(orelse) else self._assigned & one
            case ast.While(test=test, body=body, orelse=orelse):
                read = self._read(test)
                self._acts |= read
                self.follow([*body, *orelse], guards | read)
            case ast.For() | ast.AsyncFor():
                read = self._read(node.iter)
                self._acts |= read
                self._assign([node.target], read, guards)
                self.follow([*node.body, *node.orelse], guards)
            case ast.With() | ast.AsyncWith():
                for item in node.items:
                    self._acts |= self._read(item.context_expr)
                    self._assign([item.optional_vars] if item.optional_vars else [], set(), guards)
                self.follow(node.body, guards)
            case ast.Try():
                before = set(self._assigned)
                self.follow([*node.body, *node.orelse], guards)
                one, self._assigned = self._assigned, before
                self.follow([statement for handler in node.handlers for statement in handler.body], guards)
                self._assigned = one
                self.follow(node.finalbody, guards)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef() | ast.Global() | ast.Pass() | ast.Assert():
                pass
            case _:  # such as break, return and raise
                self._ends |= guards
                self._acts |= guards.union(*(self._read(part) for part in ast.iter_child_nodes(node)))

    def _assign(self, targets: Sequence[ast.expr], read: set[str], guards: frozenset[str]) -> None:
        for target in targets:
            match target:
                case ast.Tuple(elts=parts) | ast.List(elts=parts):
                    self._assign(parts, read, guards)
                case ast.Starred(value=part):
                    self._assign([part], read, guards)
                case ast.Subscript():  # such as group["lr"]
                    self._acts |= self._read(target) | read | guards
                case _ if name := _dotted(target):
                    self._assigned.add(name)
                    self._written.add(name)
                    self._sources[name] |= read | guards

    def _read(self, value: ast.AST) -> set[str]:
        """Returns the variables that an expression reads. Leaves out those in f-strings and lambdas."""
        if isinstance(value, ast.JoinedStr | ast.Lambda):
            return set()
        name = _dotted(value)
        read = {name} if name else set()
        for part in ast.iter_child_nodes(value):
            read |= self._read(part)
        self._read_early |= read - self._assigned
        return read


def _dotted(node: ast.AST) -> str:
    """Returns the dotted name of a variable or attribute, such as ``self.step``; "" for any other expression."""
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(value=value, attr=name) if before := _dotted(value):
            return f"{before}.{name}"
    return ""


def _leaves(body: Sequence[ast.stmt]) -> bool:
    return bool(body) and isinstance(body[-1], ast.Break | ast.Continue | ast.Return | ast.Raise)


def _only_shows(value: ast.expr) -> bool:
    match value:
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
            return _SHOWS.fullmatch(name) is not None
    return isinstance(value, ast.Constant)
