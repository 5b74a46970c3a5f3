"""Computes what a worker that leaves within its training loop would pass to ``run.sum`` and ``run.mean`` afterwards.

The script cannot run on, since it would evaluate and save with old weights. So this module reads its source, and knows
one form: variables that are set before the loop, added to within it, and passed to a call after it, all in one block.

    total, seen = 0.0, 0
    for batch in loader:
        total += ...
        seen += len(batch)
    total, seen = run.sum(total, seen)

Any other call, such as ``run.sum(1)``, includes only the workers that make it.
"""

from __future__ import annotations

import ast
import operator
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any

from paceline.core.interpreter.stack_frames import frame_locals
from paceline.core.memory.reduce_buffer import ReduceValues
from paceline.core.process.source_loops import RunningLoop, code_statements, enclosing_user_loops
from paceline.protocol.parting_sums import PartingSum
from paceline.run.sum_and_mean import all_reduce_mean, all_reduce_sum

_FUNCTIONS: dict[str, Callable[[Any], Any]] = {"float": float, "int": int, "len": len, "sum": sum}
_OPERATORS = {ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: operator.truediv}
# A call within one of these may run never, or several times.
_CONDITIONAL_NODES = (ast.IfExp, ast.BoolOp, ast.Lambda, ast.comprehension)


def compute_sums_before_leaving(run: object) -> list[PartingSum]:
    """Returns the values of the known calls, in their order. Call it while the script fetches a batch."""
    loops = enclosing_user_loops()
    if not loops or not loops[0].is_fetching_item():
        return []
    loop = loops[0]
    before, after = statements_around_loop(loop)
    variables = loop.frame.f_globals | frame_locals(loop.frame)
    names = {*_iter_accumulated_names(loop.statement)} & {name for each in before for name in assigned_names(each)}
    totals = {name: variables[name] for name in names if name in variables}
    file = os.path.basename(loop.frame.f_code.co_filename)
    sums = list[PartingSum]()
    # Calls are told apart by their line and order, so the calls of one line are kept together or not at all.
    for _, group in groupby(after, lambda statement: statement.lineno):
        statements = [*group]
        nodes = [node for statement in statements for node in ast.walk(statement)]
        calls = [node for node in nodes if isinstance(node, ast.Call) and _is_sum_call(node, variables, run)]
        is_simple = all(isinstance(each, ast.Assign | ast.AugAssign | ast.Expr | ast.Return) for each in statements)
        if is_simple and len(statements) == 1 and not any(isinstance(node, _CONDITIONAL_NODES) for node in nodes):
            calls.sort(key=lambda call: (call.lineno, call.col_offset))
            with suppress(Exception):  # an unknown expression, or an error that the script would get too
                sums += [_evaluate_call(call, totals, file) for call in calls]
        # Any use of a variable outside of such a call may change it.
        arguments = {node for call in calls for node in ast.walk(call)}
        for node in nodes:
            if isinstance(node, ast.Name) and node not in arguments:
                totals.pop(node.id, None)
    return sums


def statements_around_loop(loop: RunningLoop) -> tuple[Sequence[ast.stmt], Sequence[ast.stmt]]:
    """Returns the statements before and after the loop, at its indentation."""
    statements = code_statements(loop.frame.f_code)
    inner_blocks = [
        block for each in statements for _, block in ast.iter_fields(each) if isinstance(block, list) and block
    ]
    outermost = [each for each in statements if each.col_offset == statements[0].col_offset]
    for block in (*inner_blocks, outermost):
        if loop.statement in block and not loop.statement.orelse:
            index = block.index(loop.statement)
            return block[:index], block[index + 1 :]
    return (), ()


def _iter_accumulated_names(loop: ast.stmt) -> Iterator[str]:
    for node in ast.walk(loop):
        match node:
            case ast.AugAssign(ast.Name(name), ast.Add()) | ast.Call(ast.Attribute(ast.Name(name), "append")):
                yield name
            case ast.Assign([ast.Name(name)], ast.BinOp(ast.Name(left), ast.Add())) if name == left:
                yield name


def assigned_names(statement: ast.stmt) -> list[str]:
    nodes = ast.walk(statement) if isinstance(statement, ast.Assign | ast.AnnAssign) else ()
    return [node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]


def _is_sum_call(call: ast.Call, variables: Mapping[str, Any], run: object) -> bool:
    match call.func:
        case ast.Attribute(ast.Name(name), "sum" | "mean"):
            return variables.get(name) is run
    return False


def _evaluate_call(call: ast.Call, totals: Mapping[str, Any], file: str) -> PartingSum:
    """Raises an exception unless each argument is computed from ``totals``."""
    sums = []

    def record(values: ReduceValues, name: str) -> ReduceValues:
        sums.append(PartingSum(f"{name} at {file}:{call.lineno}", values.integers.tobytes(), values.floats.tobytes()))
        return values

    if not all(any(isinstance(node, ast.Name) and node.id in totals for node in ast.walk(each)) for each in call.args):
        raise LookupError("an argument does not depend on the loop")
    arguments = [_evaluate(each, totals) for each in call.args]
    keywords = {each.arg: _evaluate(each.value, totals) for each in call.keywords}
    assert isinstance(call.func, ast.Attribute)
    if call.func.attr == "sum":
        all_reduce_sum(arguments, record)
    else:
        all_reduce_mean(arguments, keywords.get("weight", 1.0), record)
    return sums[0]


def _evaluate(node: ast.expr, totals: Mapping[str, Any]) -> Any:
    match node:
        case ast.Constant(value):
            return value
        case ast.Name(name):
            return totals[name]
        case ast.BinOp(left, operation, right):
            return _OPERATORS[type(operation)](_evaluate(left, totals), _evaluate(right, totals))
        case ast.Call(ast.Name(function), [argument], []):
            return _FUNCTIONS[function](_evaluate(argument, totals))
        case ast.Call(ast.Attribute(owner, "item"), [], []):
            return _evaluate(owner, totals).item()
    raise LookupError(ast.unparse(node))
