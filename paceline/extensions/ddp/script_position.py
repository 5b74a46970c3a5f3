"""Finds a script's position during a step: its active functions and generators, and the iterators of their loops."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field
from types import FrameType, GeneratorType
from typing import Any

from torch.optim import Optimizer

from paceline.core.interpreter.iterator_positions import (
    COUNTING_ITERATOR_TYPES,
    RANGE_ITERATOR,
    iterator_position,
    nested_iterators,
)
from paceline.core.interpreter.stack_frames import (
    VariableScope,
    can_read_loops,
    loop_iterators,
    user_scopes_on_stack,
)
from paceline.core.process.user_traceback import defining_module_name
from paceline.core.variables.checksums import sampled_checksum
from paceline.core.variables.object_attributes import can_capture_attributes, state_attributes
from paceline.extensions.ddp.followed_packages import follow_running_packages, is_followed
from paceline.extensions.ddp.loader_positions import TrackedBatches

# Iterators that have no position of their own, or whose position can be set to any number.
_FREE_ITERATOR_TYPES = (TrackedBatches, enumerate, itertools.islice, zip, map, filter)


@dataclass
class ScriptPosition:
    """Where a script is during a step. A replay can skip between two positions with the same ``signature``. Holds
    references to the script's values, which keeps them alive."""

    scopes: dict[str, VariableScope] = field(default_factory=dict)
    signature: list[Any] = field(default_factory=list)
    loop_counters: list[int] = field(default_factory=list)
    iterator_objects: list[Any] = field(default_factory=list)  # iterators that keep their position in attributes
    immovable_iterators: list[str] = field(default_factory=list)

    def has_generator(self, generator: GeneratorType[Any, Any, Any]) -> bool:
        return any(scope.frame is generator.gi_frame for scope in self.scopes.values())


def find_script_position() -> ScriptPosition:
    position = ScriptPosition(immovable_iterators=follow_running_packages())
    user_scopes = user_scopes_on_stack()
    position.scopes = {name: VariableScope(scope.module_globals, scope.frame) for name, scope in user_scopes.items()}
    for scope in user_scopes.values():
        for frame in scope.library_frames:
            if is_followed(frame):
                _add_frame(position, frame)
    visited = 0
    while visited < len(position.scopes):  # the dict grows during the loop: each generator adds a scope
        name, scope = list(position.scopes.items())[visited]
        visited += 1
        if scope.frame is not None:
            position.signature.append((name, scope.frame.f_lasti))
            if not can_read_loops(scope.frame):
                position.immovable_iterators.append("each loop, in this version of Python")
            for iterator in loop_iterators(scope.frame):
                _add_iterator(position, iterator)
        for generator in _generators_in(scope):
            _add_generator(position, generator)
    return position


def _add_frame(position: ScriptPosition, frame: FrameType) -> None:
    name = f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}"
    while name in position.scopes:
        name += "'"
    position.scopes[name] = VariableScope(None, frame)


def _generators_in(scope: VariableScope) -> Iterator[GeneratorType[Any, Any, Any]]:
    for value in scope.read_variables().values():
        kind: type = type(value)
        is_holder = not isinstance(value, type) and can_capture_attributes(kind)
        for each in (value, *((state_attributes(value) or {}).values() if is_holder else ())):
            if type(each) is GeneratorType:
                yield each


def is_suspended_in_script(generator: GeneratorType[Any, Any, Any]) -> bool:
    return generator.gi_suspended and generator.gi_frame is not None and is_followed(generator.gi_frame)


def _add_generator(position: ScriptPosition, generator: GeneratorType[Any, Any, Any]) -> None:
    if is_suspended_in_script(generator) and not position.has_generator(generator):
        assert generator.gi_frame is not None
        _add_frame(position, generator.gi_frame)
        if generator.gi_yieldfrom is not None and not isinstance(generator.gi_yieldfrom, TrackedBatches):
            position.immovable_iterators.append(f"the yield from in {generator.__qualname__}")


def _add_iterator(position: ScriptPosition, outer: Any) -> None:
    if type(outer) is GeneratorType and is_suspended_in_script(outer):
        _add_generator(position, outer)
        return
    for iterator in nested_iterators(outer):
        kind: type = type(iterator)
        position.signature.append(kind.__name__)
        if kind is GeneratorType:
            _add_generator(position, iterator)
            module = "" if iterator.gi_frame is None else str(iterator.gi_frame.f_globals.get("__name__"))
            if not (is_suspended_in_script(iterator) or module.startswith(("tqdm", "rich"))):
                position.immovable_iterators.append(f"the generator {iterator.__qualname__}")
        elif kind in _FREE_ITERATOR_TYPES:
            continue
        elif kind in COUNTING_ITERATOR_TYPES:
            position.signature.append(_remaining_items(iterator))
            position.loop_counters.append(iterator_position(iterator))
        elif can_capture_attributes(kind):
            position.iterator_objects.append(iterator)
        else:
            position.immovable_iterators.append(f"the loop over {defining_module_name(kind)}.{kind.__name__}")


def _remaining_items(counter: Any) -> Any:
    """Returns a value that identifies an iterator's sequence of items, regardless of the iterator's position."""
    if type(counter) is itertools.count:
        return None
    items = counter.__reduce__()[1][0]
    if type(counter) is RANGE_ITERATOR:
        return items.stop, items.step
    if isinstance(items, list | tuple) and all(isinstance(item, Optimizer) for item in items):
        return len(items), None  # their checksum would change as they step
    return len(items), sampled_checksum(items) if counter.__length_hint__() else None
