"""Warns if a script adds up a value over its worker's batches, and divides the sum by the size of all data.

With two workers, ``total / len(loader.dataset)`` is half the mean loss. The check reads the source after the training
loop when the loop starts, follows the sums through assignments and ``return``, and computes simple divisors.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import FrameType, FunctionType
from typing import Any

from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.data.loader import WrappedLoader
from paceline.core.data.loader_iterator import length_of
from paceline.core.process.source_loops import RunningLoop, has_line, running_loops, statements_of
from paceline.core.variables.frames import is_users_code, locals_of
from paceline.errors import warning

# Functions and methods whose result is still a sum over this worker's batches, if their argument is one.
_TRANSPARENT = ("float", "int", "round", "sum", "fsum", "item", "double", "cpu", "detach", "tensor", "stack", "cat")
_COLLECTIVES = frozenset(("sum", "gather"))


class PartialSumCheck:
    """Checks the first training loop over each loader, and warns at most once."""

    def __init__(self, run: object, warn: Callable[[str], None]) -> None:
        self._run, self._warn = run, warn
        self._checked_loaders: set[int] = set()
        self._has_warned = False

    def before_epoch(self, loader: BatchSharder) -> None:
        if self._has_warned or id(loader) in self._checked_loaders:
            return
        loops = running_loops()
        if loops and loops[0].is_fetching_item():
            self._checked_loaders.add(id(loader))
            if text := find_partial_sum(loops[0], _whole_sizes(loader), self._run):
                self._has_warned = True
                self._warn(text)


def _whole_sizes(loader: BatchSharder) -> set[int]:
    """Returns the numbers of samples and, if this worker gets fewer, of batches."""
    whole = loader.whole
    sizes = {length_of(getattr(whole, name, None)) for name in ("dataset", "sampler")}
    if (num_batches := length_of(whole)) is not None:
        sizes = (sizes | {num_batches}) - {loader.usual_length()}
    return {size for size in sizes if size}


def find_partial_sum(loop: RunningLoop, whole_sizes: Collection[int], run: object) -> str:
    """Returns a warning, or "". ``whole_sizes``: the numbers of samples or batches of all workers together."""
    tracker = _SumTracker(loop, whole_sizes, run)
    frame: FrameType | None = loop.frame
    line = loop.statement.end_lineno or 0
    while frame is not None and tracker.sums:
        returned = tracker.follow(frame, [after for after in statements_of(frame.f_code) if after.lineno > line])
        if (frame := frame.f_back) is not None and is_users_code(frame.f_code):
            line = tracker.assign_result(frame, returned)
        else:
            break
    for origin, (name, divisor, call_site) in tracker.divisions.items():
        if origin not in tracker.reduced:
            return warning(
                f"{call_site} divides {name} by {divisor}, so the result is too small",
                why=f"{name} is a sum over one worker's batches, but {divisor} counts those of all workers",
                fix=f"after the loop, on every worker: {name} = run.sum({name})"
                if name.isidentifier()
                else f"after the loop, on every worker, pass {name} through run.sum",
            )
    return ""


class _SumTracker:
    """Variables are identified by their source text, such as ``total`` or ``stats['loss']``."""

    def __init__(self, loop: RunningLoop, whole_sizes: Collection[int], run: object) -> None:
        self._whole_sizes, self._run = whole_sizes, run
        self._scope = _scope_of(loop.frame)
        body = [node for statement in loop.statement.body for node in ast.walk(statement)]
        is_reduced = any(self._is_collective(node) or self._run_method(node) == "mean" for node in body)
        names = [] if is_reduced else filter(None, map(_accumulator, body))
        self.sums = {name: name for name in names}  # variable -> the accumulator that its value comes from
        self.reduced: set[str] = set()  # accumulators that reach ``run.sum``
        self.divisions: dict[str, tuple[str, str, str]] = {}  # accumulator -> dividend, divisor, file and line

    def follow(self, frame: FrameType, statements: Sequence[ast.stmt]) -> list[str | None]:
        """Returns the accumulator of each value that the function returns."""
        self._scope = _scope_of(frame)
        returned: list[str | None] = []
        for statement in statements:
            nodes = [statement, *(node for child in _expressions(statement) for node in ast.walk(child))]
            for node in nodes:
                self._visit(node, Path(frame.f_code.co_filename).name)
            match statement:
                case ast.Assign(targets=[target], value=value):
                    pairs = list(zip(_elements(target), _elements(value), strict=False))
                    if len(_elements(target)) != len(_elements(value)):
                        pairs = [(element, ast.Constant(None)) for element in _elements(target)]
                    for element, part in pairs:
                        self._assign(ast.unparse(element), self._origin(part), _evaluate(part, self._scope))
                case ast.Return(value=ast.expr() as value):
                    returned = list(map(self._origin, _elements(value)))
        return returned

    def assign_result(self, caller: FrameType, returned: Sequence[str | None]) -> int:
        """Continues in the calling function. Returns the last line of the call."""
        self.sums = {}
        self._scope = _scope_of(caller)
        *_, call = None, *(node for node in statements_of(caller.f_code) if has_line(node, caller.f_lineno))
        nodes = [node for part in _expressions(call) for node in ast.walk(part)] if call else []
        outer_calls = (node for node in nodes if isinstance(node, ast.Call) and any(map(_is_call, node.args)))
        if any(map(self._is_collective, outer_calls)):
            self.reduced.update(filter(None, returned))
        elif isinstance(call, ast.Assign) and len(targets := _elements(call.targets[0])) == len(returned):
            self.sums = {ast.unparse(name): origin for name, origin in zip(targets, returned, strict=True) if origin}
        return (call.end_lineno or 0) if call else 0

    def _assign(self, name: str, origin: str | None, value: Any) -> None:
        self._scope[name] = value
        self.sums.pop(name, None)
        if origin is not None:
            self.sums[name] = origin

    def _visit(self, node: ast.AST, file: str) -> None:
        match node:
            case ast.Call() if self._is_collective(node):
                variables = (ast.unparse(part) for part in ast.walk(node) if isinstance(part, ast.expr))
                self.reduced.update(self.sums[name] for name in variables if name in self.sums)
            case ast.BinOp(dividend, ast.Div(), divisor) | ast.AugAssign(dividend, ast.Div(), divisor):
                name, size = self._variable(dividend), _evaluate(divisor, self._scope)
                is_whole = type(size) in (int, float) and size in self._whole_sizes
                if name and is_whole and "num_workers" not in ast.unparse(node):
                    self.divisions.setdefault(self.sums[name], (name, ast.unparse(divisor), f"{file}:{node.lineno}"))

    def _origin(self, node: ast.expr) -> str | None:
        return self.sums.get(self._variable(node) or "")

    def _variable(self, node: ast.expr) -> str | None:
        """Returns the variable with a partial sum of which ``node`` is a multiple."""
        if (text := ast.unparse(node)) in self.sums:
            return text
        operands: list[ast.expr] = []
        match node:
            case ast.BinOp(left, ast.Mult(), right):
                operands = [left, right]
            case ast.BinOp(left, ast.Div()):
                operands = [left]
            case ast.Call(_, arguments) if self._run_method(node) == "mean":
                operands = arguments[:1]
            case ast.Call() if self._is_collective(node):
                pass
            case ast.Call(ast.Name(function), arguments) if function in _TRANSPARENT:
                operands = arguments[:1]
            case ast.Call(ast.Attribute(owner, method), arguments) if method in _TRANSPARENT:
                operands = [owner, *arguments[:1]]
        return next(filter(None, map(self._variable, operands)), None)

    def _run_method(self, node: ast.AST) -> str:
        match node:
            case ast.Call(ast.Attribute(owner, method)) if _evaluate(owner, self._scope) is self._run:
                return method
        return ""

    def _is_collective(self, node: ast.AST) -> bool:
        """True for a call of ``run.sum`` or ``run.gather``, or of a function that may use them."""
        if method := self._run_method(node):
            return method in _COLLECTIVES
        if isinstance(node, ast.Call) and isinstance(function := _evaluate(node.func, self._scope), FunctionType):
            code = function.__code__
            uses_run = "run" in (*code.co_names, *code.co_varnames, *code.co_freevars)
            return uses_run and not _COLLECTIVES.isdisjoint(code.co_names)
        return False


def _accumulator(node: ast.AST) -> str | None:
    """Returns ``total`` for ``total += x``, ``total = total + x`` and ``total.append(x)``, unless x is a constant."""
    match node:
        case ast.AugAssign(target, ast.Add(), value) if not isinstance(value, ast.Constant):
            return ast.unparse(target)
        case ast.Assign([target], ast.BinOp(left, ast.Add(), right)) if not isinstance(right, ast.Constant):
            return name if (name := ast.unparse(target)) in (ast.unparse(left), ast.unparse(right)) else None
        case ast.Call(ast.Attribute(target, "append" | "extend")):
            return ast.unparse(target)
    return None


def _evaluate(node: ast.expr, scope: Mapping[str, Any]) -> Any:
    """Returns the value of a simple expression, or None. Runs no code of the script but ``__len__`` and ``shape``."""
    with suppress(Exception):
        match node:
            case ast.Constant(value):
                return value
            case ast.Name(name):
                return scope.get(name)
            case ast.Attribute(owner, "shape") | ast.Call(ast.Attribute(owner, "size"), []):
                return tuple(_evaluate(owner, scope).shape)
            case ast.Call(ast.Attribute(owner, "size"), [index]):
                return _evaluate(owner, scope).shape[_evaluate(index, scope)]
            case ast.Attribute(owner, name):
                return inspect.getattr_static(_evaluate(owner, scope), name)
            case ast.Subscript(owner, key) if type(container := _evaluate(owner, scope)) in (dict, list, tuple):
                return container[_evaluate(key, scope)]
            case ast.Call(ast.Name("len"), [argument]):
                sized = _evaluate(argument, scope)
                return None if isinstance(sized, WrappedLoader) else len(sized)
            case ast.Call(ast.Name("float" | "int"), [argument]):
                return _evaluate(argument, scope)
    return None


def _is_call(node: ast.expr) -> bool:
    return any(isinstance(part, ast.Call) for part in ast.walk(node))


def _scope_of(frame: FrameType) -> dict[str, Any]:
    return frame.f_globals | locals_of(frame)


def _expressions(statement: ast.stmt) -> Iterator[ast.expr]:
    return (child for child in ast.iter_child_nodes(statement) if isinstance(child, ast.expr))


def _elements(node: ast.expr) -> list[ast.expr]:
    return node.elts if isinstance(node, ast.Tuple) else [node]
