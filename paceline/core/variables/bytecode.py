"""Finds out from a function's bytecode which variables it will read again, and which ``for`` loops it is in."""

from __future__ import annotations

import dis
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from itertools import takewhile
from types import CodeType

_RETURNS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE")
_ALWAYS_JUMPS = ("JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT")
_CLAUSE_ENDS = ("CHECK_EXC_MATCH", "POP_EXCEPT", *_RETURNS)
_INTROSPECTION = frozenset(("locals", "vars", "eval", "exec", "globals"))


@dataclass(frozen=True)
class Liveness:
    """What a function does with its variables after the instruction at which it waits."""

    dead: frozenset[str] = frozenset()  # overwritten before they are read, or never read again
    unused: frozenset[str] = frozenset()  # neither read nor overwritten
    dead_in_body: frozenset[str] = frozenset()  # dead if the ``for`` at this instruction gets another item


@dataclass(frozen=True)
class Loop:
    offset: int  # of the instruction that takes the next item
    slot: int  # where the interpreter's value stack has the iterator


@cache
def liveness(code: CodeType, offset: int) -> Liveness:
    """Analyzes ``code`` from the instruction at ``offset`` on. A variable that an inner function uses is never dead."""
    if not _INTROSPECTION.isdisjoint(code.co_names):
        return Liveness()
    graph = _graph(code)
    reads, writes = zip(*map(_accesses, graph.instructions), strict=True)
    names = frozenset[str]().union(*writes) - {*code.co_cellvars, *code.co_freevars} - _shared_globals(code)
    live, written = [frozenset[str]()] * len(reads), [frozenset[str]()] * len(reads)
    has_changed = True
    while has_changed:
        has_changed = False
        for index in reversed(range(len(reads))):
            after = graph.successors[index]
            now_live = reads[index].union(*(live[one] - writes[index] for one in after))
            now_written = writes[index].union(*(written[one] for one in after))
            if len(now_live) > len(live[index]) or len(now_written) > len(written[index]):
                live[index], written[index], has_changed = now_live, now_written, True
    here = graph.index_of(offset)
    body = here + (graph.instructions[here].opname == "FOR_ITER")
    dead = names - live[here]
    return Liveness(dead, dead - written[here], names - live[body])


@cache
def enclosing_loops(code: CodeType, offset: int) -> tuple[Loop, ...]:
    """Returns the ``for`` loops around the instruction at ``offset``, outermost first."""
    graph = _graph(code)
    start = next(index for index, one in enumerate(graph.instructions) if one.opname == "RESUME")
    loops_at: dict[int, tuple[Loop, ...]] = {}
    pending: list[tuple[int, int, tuple[Loop, ...]]] = [(start, 0, ())]  # (instruction, stack depth, open loops)
    while pending:
        index, depth, loops = pending.pop()
        if index in loops_at:
            continue
        one, loops = graph.instructions[index], tuple(loop for loop in loops if loop.slot < depth)
        if one.opname == "FOR_ITER":
            loops += (Loop(one.offset, depth - 1),)
        loops_at[index] = loops
        for target, jumps in graph.branches(index):
            pending.append((target, depth + dis.stack_effect(one.opcode, one.arg, jump=jumps), loops))
        if (handler := graph.handlers.get(index)) is not None:
            target, kept, pushed = handler
            pending.append((target, kept + pushed, tuple(loop for loop in loops if loop.slot < kept)))
    return loops_at.get(graph.index_of(offset), ())


def targets_of(code: CodeType, loop: Loop) -> frozenset[str]:
    """Returns the variables to which the ``for`` statement assigns."""
    graph = _graph(code)
    following = graph.instructions[graph.index_of(loop.offset) + 1 :]
    stores = takewhile(lambda one: one.opname.startswith(("STORE", "UNPACK", "EXTENDED_ARG")), following)
    return frozenset[str]().union(*(_accesses(one)[1] for one in stores))


@cache
def needs_item(code: CodeType, offset: int) -> bool:
    """True if the instruction at ``offset`` calls ``next`` without a default."""
    graph = _graph(code)
    here = graph.index_of(offset)
    call = graph.instructions[here]
    if call.opname not in ("CALL", "PRECALL") or call.arg != 1:
        return False
    return any(one.argval == "next" and _start(one) == _start(call) for one in graph.instructions[:here])


@cache
def ignores_items(code: CodeType, offset: int) -> bool:
    """True if ``offset`` is the head of a ``for`` loop whose body reads none of the loop's variables."""
    graph = _graph(code)
    head = graph.instructions[graph.index_of(offset)]
    if head.opname != "FOR_ITER" or not (targets := targets_of(code, Loop(head.offset, 0))):
        return False
    body = [one for one in graph.instructions if head.offset < one.offset < head.argval]
    if any(one.opname in ("STORE_DEREF", "STORE_GLOBAL") for one in body):  # another function may read the item
        return False
    return targets.isdisjoint(_shared_globals(code).union(*(_accesses(one)[0] for one in body)))


def _start(instruction: dis.Instruction) -> tuple[int | None, int | None]:
    where = instruction.positions or dis.Positions()
    return where.lineno, where.col_offset


@cache
def catches_stop(code: CodeType, offset: int) -> bool:
    """True if the innermost ``try`` around the instruction at ``offset`` begins with ``except StopIteration``."""
    graph = _graph(code)
    if (handler := graph.handlers.get(graph.index_of(offset))) is None:
        return False
    clause = takewhile(lambda one: one.opname not in _CLAUSE_ENDS, graph.instructions[handler[0] :])
    return any(one.argval == "StopIteration" for one in clause)


def instruction_start(code: CodeType, offset: int) -> int:
    """A frame that waits in a call may stand in the inline cache after its instruction."""
    graph = _graph(code)
    return graph.instructions[graph.index_of(offset)].offset


class _ControlFlow:
    """The control-flow graph of a function's bytecode. Instructions are referred to by their index."""

    def __init__(self, code: CodeType) -> None:
        self.instructions = list(dis.get_instructions(code))
        self._offsets = [one.offset for one in self.instructions]
        # Instruction -> (its exception handler, the stack depth that stays, how many values the handler gets).
        self.handlers: dict[int, tuple[int, int, int]] = {
            index: (self.index_of(entry.target), entry.depth, 1 + entry.lasti)
            for entry in dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
            for index in range(self.index_of(entry.start), self.index_of(entry.end - 1) + 1)
        }
        self.successors = [
            (*(target for target, _ in self.branches(index)), *self.handlers.get(index, ())[:1])
            for index in range(len(self.instructions))
        ]

    def index_of(self, offset: int) -> int:
        return bisect_right(self._offsets, offset) - 1

    def branches(self, index: int) -> Iterator[tuple[int, bool]]:
        """Yields each instruction that can follow without an exception, and whether it is reached by a jump."""
        one = self.instructions[index]
        if one.opcode in dis.hasjrel:
            yield self.index_of(one.argval), True
        if one.opname not in _RETURNS + _ALWAYS_JUMPS and index + 1 < len(self.instructions):
            yield index + 1, False


_graph = cache(_ControlFlow)


def _accesses(instruction: dis.Instruction) -> tuple[frozenset[str], frozenset[str]]:
    """Returns the variables that an instruction reads, and those that it writes. ``del`` counts as a read."""
    name, nothing = instruction.opname, frozenset[str]()
    if not ("_FAST" in name or name in ("LOAD_NAME", "STORE_NAME", "DELETE_NAME")):
        return nothing, nothing
    if name == "LOAD_FAST_AND_CLEAR":  # an inlined comprehension puts aside a variable that it shadows
        return frozenset([instruction.argval]), nothing
    names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    if name == "STORE_FAST_LOAD_FAST":
        return frozenset(names[1:]) - {names[0]}, frozenset(names[:1])
    return (nothing, frozenset(names)) if name.startswith("STORE") else (frozenset(names), nothing)


def _shared_globals(code: CodeType) -> frozenset[str]:
    """Returns the globals that the functions and classes in a module's ``code`` use; nothing for a function's code."""
    return _globals_in(code) if code.co_name == "<module>" else frozenset()


def _globals_in(code: CodeType) -> frozenset[str]:
    names = frozenset(one.argval for one in dis.get_instructions(code) if one.opname.endswith("_GLOBAL"))
    return names.union(*(_globals_in(one) for one in code.co_consts if isinstance(one, CodeType)))
