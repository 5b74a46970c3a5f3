"""Saves and restores how far the script's ``for`` loops have counted, as ``i`` in ``enumerate(loader)``."""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Iterator, Mapping
from typing import Any, TypeAlias

from paceline.core.variables.bytecode import Loop, enclosing_loops, instruction_start, liveness, targets_of
from paceline.core.variables.frames import CAN_READ_STACK, Scope, loop_iterators
from paceline.core.variables.iterators import COUNTERS, nested_iterators, position, set_position

# Scope -> for each of its loops, outermost first, the position of each iterator that counts.
Positions: TypeAlias = dict[str, list[list[int]]]
_ONLY_COUNT = (enumerate, itertools.islice)


def loop_positions(scopes: Mapping[str, Scope]) -> Positions:
    return {
        name: [[position(part) for part in parts if type(part) in COUNTERS] for _, parts in _loops(scope)]
        for name, scope in scopes.items()
        if scope.frame is not None
    }


def restore_loop_positions(scopes: Mapping[str, Scope], saved: Positions, *, is_within_epoch: bool) -> list[str]:
    """Moves the loops to their saved positions. Returns the loops that count from another number all the same."""
    missed = []
    for name, scope in scopes.items():
        for (loop, parts), targets in zip(_loops(scope), saved.get(name, ()), strict=False):
            counters = [part for part in parts if type(part) in COUNTERS]
            is_moved = len(counters) == len(targets) and all([*map(set_position, counters, targets)])
            # ``zip`` has taken its number for this batch already.
            is_late = zip in map(type, parts) and any(type(one) not in _ONLY_COUNT for one in counters)
            if not is_moved or (is_within_epoch and is_late and _takes_item(scope, loop)):
                missed.append(_named(scope, loop))
    return missed if CAN_READ_STACK or not is_within_epoch else ["each for loop"]


def without_epoch(scopes: Mapping[str, Scope], saved: Positions) -> tuple[set[tuple[str, str]], Positions]:
    """Returns the (scope, name) of each variable that begins anew in every epoch, and the positions of the loops that
    do not. The loop over epochs is taken to be the innermost one around the loop over batches."""
    names, kept = set[tuple[str, str]](), dict(saved)
    for name, scope in reversed([*scopes.items()]):
        if (frame := scope.frame) is None:
            continue
        outer = [loop for loop in enclosing_loops(frame.f_code, frame.f_lasti) if not _takes_item(scope, loop)]
        kept[name] = saved.get(name, [])[: len(outer)]
        if outer:
            return names | {(name, one) for one in liveness(frame.f_code, outer[-1].offset).dead_in_body}, kept
        names |= {(name, one) for one in scope.read() if scope.module is None}
    return set(), saved


def loop_targets(scopes: Mapping[str, Scope]) -> set[tuple[str, str]]:
    """Returns the (scope, name) of the variables of all open ``for`` statements, such as ``epoch``."""
    frames = {name: scope.frame for name, scope in scopes.items() if scope.frame is not None}
    return {
        (name, target)
        for name, frame in frames.items()
        for loop in enclosing_loops(frame.f_code, frame.f_lasti)
        for target in targets_of(frame.f_code, loop)
    }


def is_in_for(scopes: Mapping[str, Scope]) -> bool:
    """True if a ``for`` statement of the script asks for the next item, and not a call such as ``next``."""
    scope = next((scope for scope in reversed([*scopes.values()]) if scope.frame is not None), None)
    if scope is None or scope.frame is None:
        return False
    return any(_takes_item(scope, loop) for loop in enclosing_loops(scope.frame.f_code, scope.frame.f_lasti))


def library_of_loop(scopes: Mapping[str, Scope]) -> str:
    """Returns the package whose code runs the loop over the loader; "" if that is the script's own."""
    inner = [scope for scope in scopes.values() if scope.frame is not None]
    for frame in inner[-1].callees if inner else ():
        if not (frame.f_code.co_flags & inspect.CO_GENERATOR or frame.f_code.co_name in ("__iter__", "__next__")):
            return str(frame.f_globals.get("__name__", "")).partition(".")[0]
    return ""


def _loops(scope: Scope) -> Iterator[tuple[Loop, list[Any]]]:
    """Yields each loop with its iterators. A loop that waits for its item also has those within the running generators
    of libraries, as in ``tqdm(enumerate(loader))``."""
    if (frame := scope.frame) is None:
        return
    for loop, iterator in zip(enclosing_loops(frame.f_code, frame.f_lasti), loop_iterators(frame), strict=False):
        callees = scope.callees if _takes_item(scope, loop) else ()
        inner = (one for callee in callees for one in loop_iterators(callee))
        yield loop, [part for one in (iterator, *inner) for part in nested_iterators(one)]


def _takes_item(scope: Scope, loop: Loop) -> bool:
    """True if the scope waits for this loop's next item."""
    return scope.frame is not None and instruction_start(scope.frame.f_code, scope.frame.f_lasti) == loop.offset


def _named(scope: Scope, loop: Loop) -> str:
    assert scope.frame is not None
    line = next(line for start, stop, line in scope.frame.f_code.co_lines() if start <= loop.offset < stop)
    return f"the for loop in line {line}"
