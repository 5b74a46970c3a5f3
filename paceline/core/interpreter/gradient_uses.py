"""Finds the reads of ``p.grad`` in the user's source, and their place relative to ``optimizer.step()``.

Averaging a gradient needs all workers, but only one may come to a read. All have the same source, so they decide by it.
"""

from __future__ import annotations

import ast
import dis
import inspect
import linecache
import re
from argparse import Namespace
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import pairwise, takewhile
from pathlib import Path
from types import CodeType, FrameType, ModuleType

import torch

from paceline.core.interpreter.stack_frames import frame_locals
from paceline.core.process.source_loops import code_statements, contains_line
from paceline.core.process.user_traceback import list_user_globals
from paceline.system.source_files import parse_source_file

_MENTION_PATTERN = re.compile(r"\.grad\b|clip_grad_value_")
# Uses of ``.grad`` that give the same result as under torchrun, even without averaging.
_HARMLESS_PATTERN = re.compile(r"\.grad\s+is\b|\.grad\s*=[^=]|\.grad(\.data)?\.(zero_|detach_)\(|.*get_total_norm.*")
_ELEMENT_ASSIGNMENT_PATTERN = re.compile(r"\.grad\[.*\]\s*=[^=]")
_RANK_PATTERN = re.compile("rank|(?<!__)main|master|process", re.IGNORECASE)

_FunctionKey = tuple[str, int, str]  # the file, the first line and the name


@dataclass(frozen=True)
class GradientRead:
    file: str
    line: int
    function: str = ""  # its qualified name

    @property
    def needs_values(self) -> bool:
        """False for a line that only sets gradients, or tests for them."""
        rest = _ELEMENT_ASSIGNMENT_PATTERN.sub("", linecache.getline(self.file, self.line))
        return ".grad" in _HARMLESS_PATTERN.sub("", rest)

    def __str__(self) -> str:
        return f"{Path(self.file).name}:{self.line}"


def find_reads_in_source() -> Iterator[GradientRead]:
    """Yields each read of ``.grad`` in the user's modules. Skips an optimizer's ``step``, which gets averaged gradients
    anyway, and an autograd function's ``backward``, which never does."""
    overrides = (*_find_overrides(torch.optim.Optimizer, "step"), *_find_overrides(torch.autograd.Function, "backward"))
    skipped = {(code.co_filename, code.co_firstlineno, code.co_name) for code in overrides}
    for file in {each["__file__"] for each in list_user_globals()}:
        yield from (read for read, functions in _find_reads_in_file(file) if skipped.isdisjoint(functions))


@cache
def _find_reads_in_file(file: str) -> list[tuple[GradientRead, list[_FunctionKey]]]:
    """Returns each read with the functions around it."""
    pending = list[tuple[CodeType, list[_FunctionKey]]]()
    if _MENTION_PATTERN.search(source := "".join(linecache.getlines(file))):
        with suppress(SyntaxError, ValueError):
            pending.append((compile(source, file, "exec", dont_inherit=True), []))
    reads = []
    while pending:
        code, outer = pending.pop()
        functions = [*outer, (file, code.co_firstlineno, code.co_name)]
        pending += [(each, functions) for each in code.co_consts if isinstance(each, CodeType)]
        instructions = (each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG")
        for previous, instruction in pairwise(instructions):
            name = instruction.argval if instruction.opcode in dis.hasname else ""
            is_gradient = name == "grad" and instruction.opname == "LOAD_ATTR"
            if name == "clip_grad_value_" or (is_gradient and previous.argval not in ("autograd", "func")):
                line = (instruction.positions or dis.Positions()).lineno or 0
                if line_reads_gradient(file, line):
                    reads.append((GradientRead(file, line, code.co_qualname), functions))
    return reads


def _find_overrides(base: type, method: str) -> Iterator[CodeType]:
    subclasses: list[type] = base.__subclasses__()
    for subclass in subclasses:
        if inspect.isfunction(function := inspect.unwrap(getattr(subclass, method))):
            yield function.__code__
        yield from _find_overrides(subclass, method)


def line_reads_gradient(file: str, line: int) -> bool:
    return "grad" in _HARMLESS_PATTERN.sub("", linecache.getline(file, line) or "grad")


def find_read_after_step(frames: Sequence[FrameType], reads: Collection[GradientRead]) -> GradientRead | None:
    """Returns a read that may follow the running step before ``zero_grad`` does, also in a function that is called
    there. ``frames``: the user's frames, innermost first."""
    for frame in frames:
        file = frame.f_code.co_filename
        path = _enclosing_statements(frame.f_code, frame.f_lineno)
        if not path:
            continue
        statements = code_statements(frame.f_code)
        unconditional = [later for each in path for later in _later_siblings(frame.f_code, each)]
        for statement in statements[statements.index(path[-1]) + 1 :]:
            if statement in unconditional and _calls(statement, "zero_grad"):
                return None
            nodes = [node for each in _own_expressions(statement) for node in ast.walk(each)]
            lines = {node.lineno for node in nodes if isinstance(node, ast.Attribute) and node.attr == "grad"}
            called = {_called_name(node) for node in nodes}
            for read in reads:
                is_called = not called.isdisjoint(_list_callee_names(read, file)) and not _is_imported_by_rank(
                    read, frames
                )
                if is_called or (read.file == file and read.line in lines):
                    return read
    return None


def _list_callee_names(read: GradientRead, file: str) -> set[str]:
    """Returns the names by which code in ``file`` may call the read's function. Another file cannot name a nested
    function, and its ``step`` or ``backward`` is nearly always torch's."""
    if read.file == file:
        return {*read.function.split(".")}
    return {*read.function.partition(".<locals>")[0].split(".")} - {"step", "backward"}


def _is_imported_by_rank(read: GradientRead, frames: Sequence[FrameType]) -> bool:
    """True if only some workers may have the read's module."""
    nodes = (node for frame in frames for node in ast.walk(parse_source_file(frame.f_code.co_filename)))
    branches = (node for node in nodes if isinstance(node, ast.If) and _depends_on_rank(node.test))
    imports = (node for each in branches for node in ast.walk(each) if isinstance(node, ast.Import | ast.ImportFrom))
    return any(Path(read.file).stem in ast.unparse(each) for each in imports)


def _depends_on_rank(condition: ast.expr) -> bool:
    return _RANK_PATTERN.search(ast.unparse(condition)) is not None


@dataclass(frozen=True)
class UpcomingSteps:
    """Statements with a call of ``step``, in the function of the user's frame number ``depth``."""

    depth: int
    statements: Sequence[ast.stmt]

    def list_optimizers(self, frames: Sequence[FrameType]) -> list[torch.optim.Optimizer]:
        """Returns the optimizers that the statements name, also within a list."""
        variables = frames[self.depth].f_globals | frame_locals(frames[self.depth])
        values = [_look_up(node, variables) for each in self.statements for node in ast.walk(each)]
        items = (item for value in values for item in (value if isinstance(value, list | tuple) else [value]))
        return [item for item in items if isinstance(item, torch.optim.Optimizer)]


def find_upcoming_steps(frames: Sequence[FrameType]) -> UpcomingSteps | None:
    """Returns the steps after the running line, if a worker cannot take them without running it. Lists the cases that
    are known to be so: the line may be in functions, in loops without a backward pass, and under conditions on those
    loops' variables or on the script's options."""
    for depth, frame in enumerate(frames):
        code = frame.f_code
        path = _enclosing_statements(code, frame.f_lineno)
        conditions = list[ast.expr]()
        loop_variables = set[str]()
        for statement in reversed(path):
            if statement is path[-1]:
                nodes = (node for each in _own_expressions(statement) for node in ast.walk(each))
                conditions += [node.test for node in nodes if isinstance(node, ast.IfExp)]
                if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.BoolOp):
                    return None
            elif isinstance(statement, ast.If):
                conditions.append(statement.test)
            elif isinstance(statement, ast.For) and "backward" not in map(_called_name, ast.walk(statement)):
                loop_variables |= _names(statement.target)
            elif not isinstance(statement, ast.With):
                return None
            later = _later_siblings(code, statement)
            if any(map(_calls_step, later)):
                certain = [*filter(_calls_step, takewhile(lambda each: not _may_jump(each), later))]
                return UpcomingSteps(depth, certain) if _are_same_for_all(conditions, loop_variables, frame) else None
            earlier = _siblings(code, statement)[: -len(later) - 1]
            conditions += [each.test for each in earlier if isinstance(each, ast.If) and _may_jump(each)]
        if not (path and _are_same_for_all(conditions, loop_variables, frame)):
            return None
    return None


def _calls_step(statement: ast.stmt) -> bool:
    return any(_calls(each, "step") for each in (statement.body if isinstance(statement, ast.For) else [statement]))


def _look_up(node: ast.AST, variables: Mapping[str, object]) -> object:
    match node:
        case ast.Name(name):
            return variables.get(name)
        case ast.Attribute(owner, name):
            return inspect.getattr_static(_look_up(owner, variables), name, None)
    return None


def _are_same_for_all(conditions: Sequence[ast.expr], loop_variables: set[str], frame: FrameType) -> bool:
    if any(map(_depends_on_rank, conditions)):
        return False
    variables = frame.f_globals | frame_locals(frame)
    names = {name for each in conditions for name in _names(each)} - loop_variables
    return all(name.isupper() or isinstance(variables.get(name), Namespace | ModuleType) for name in names)


@cache
def _enclosing_statements(code: CodeType, line: int) -> list[ast.stmt]:
    """Returns the statement on this line and those around it, outermost first. Of several, takes the first."""
    path = list[ast.stmt]()
    for statement in code_statements(code):
        if contains_line(statement, line) and (not path or statement in ast.walk(path[-1])):
            path.append(statement)
    return path


def _siblings(code: CodeType, statement: ast.stmt) -> list[ast.stmt]:
    """Returns the block that contains the statement."""
    statements = code_statements(code)
    clauses = [clause for each in statements for field in ("handlers", "cases") for clause in getattr(each, field, ())]
    blocks = [getattr(node, field, []) for node in (*statements, *clauses) for field in ("body", "orelse", "finalbody")]
    inner = {each for block in blocks for each in block}
    return next((block for block in blocks if statement in block), [each for each in statements if each not in inner])


def _later_siblings(code: CodeType, statement: ast.stmt) -> list[ast.stmt]:
    block = _siblings(code, statement)
    return block[block.index(statement) + 1 :]


def _own_expressions(statement: ast.stmt) -> list[ast.expr]:
    return [child for child in ast.iter_child_nodes(statement) if isinstance(child, ast.expr)]


def _calls(statement: ast.stmt, method: str) -> bool:
    return isinstance(statement, ast.Expr) and _called_name(statement.value) == method


def _called_name(node: ast.AST) -> str | None:
    match node:
        case ast.Call(ast.Name(name) | ast.Attribute(attr=name)):
            return name
    return None


def _may_jump(statement: ast.stmt) -> bool:
    """True if the statement may skip the rest of its block."""
    jumps = ast.Return if isinstance(statement, ast.For | ast.While) else ast.Return | ast.Continue | ast.Break
    return any(isinstance(node, jumps) for node in ast.walk(statement))


def _names(node: ast.AST) -> set[str]:
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}
