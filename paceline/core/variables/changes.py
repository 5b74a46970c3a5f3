"""Finds what has changed in the script's variables since training began, and applies such changes."""

from __future__ import annotations

import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

import msgspec
import numpy as np
import torch

from paceline.core.variables import nodes
from paceline.core.variables.capture import CONTAINERS, Capture, TooLarge
from paceline.core.variables.checksums import SCALARS
from paceline.core.variables.frames import Scope, imported_modules, running_scopes
from paceline.core.variables.nodes import MISSING, Path, Scalar, Value, ValueNode
from paceline.core.variables.restore import TOO_LARGE, Restorer

Described: TypeAlias = dict[tuple[str, str], Value]  # (scope, variable) -> its value
_STARTED_S = time.time()
REPLAYED = "was changed by the repeated epochs, and is too large to be reset"


class VariableChange(msgspec.Struct, array_like=True, frozen=True):
    path: tuple[Scalar, ...]
    value: Scalar | ValueNode
    initial: Scalar | ValueNode = MISSING  # the value when training began, if that was a scalar
    is_saved: bool = True  # False if the size limit has left only checksums, which can be compared


class VariablesView:
    """The script's variables at one moment. It keeps their values alive, so do not store it."""

    def __init__(self, scopes: dict[str, Scope], capture: Capture) -> None:
        self.scopes, self.capture = scopes, capture

    def all_variables(self, names: Iterable[str]) -> Described:
        return {
            (name, variable): self.capture.describe(value)
            for name in names
            for variable, value in self.scopes[name].read().items()
        }

    def live_variables(self, *, in_body: bool = False) -> Described:
        """Leaves out what the script will not read again, such as the batch. ``in_body``: if it gets another batch."""
        found: Described = {}
        for name, scope in self.scopes.items():
            liveness = scope.liveness
            dead = liveness.dead_in_body if in_body else liveness.dead
            for variable, value in scope.read().items():
                # An object whose name is not used again may still be used by a library, such as a callback.
                if variable not in dead or (variable in liveness.unused and not _is_plain_data(value)):
                    found[name, variable] = self.capture.describe(value)
        return found


class Variables:
    """Compares the script's variables with their initial values. ``new_capture`` is called for each look at them."""

    def __init__(self, new_capture: Callable[[], Capture]) -> None:
        self._new_capture = new_capture
        self.forget_initial()

    def forget_initial(self) -> None:
        self._initial: Described = {}
        self._known, self._modules = set[str](), dict[str, Scope]()
        self._tensors = weakref.WeakValueDictionary[int, Any]()  # those that ``_initial`` describes

    def note_initial(self) -> None:
        """Remembers the variables of the functions and modules that are seen for the first time."""
        scopes = running_scopes()
        if not self._known.issuperset(scopes):
            self._modules |= imported_modules(scopes)
            look = self.look()
            self._initial |= look.all_variables(look.scopes.keys() - self._known)
            self._known |= look.scopes.keys()
            values = look.capture.values.items()
            self._tensors.update({key: one for key, one in values if issubclass(type(one), torch.Tensor | np.ndarray)})

    def look(self) -> VariablesView:
        return VariablesView(self._modules | running_scopes(), self._new_capture())

    def changes(self, look: VariablesView, limit_bytes: int) -> list[VariableChange]:
        """Returns all changes. A variable is saved whole or not at all, but for its scalars; the smallest go first."""
        by_variable = defaultdict[Path, list[tuple[Path, Value, Value]]](list)
        for difference in self._differences(look):
            by_variable[difference[0][:2]].append(difference)
        found, capture = list[VariableChange](), look.capture
        capture.free_bytes = limit_bytes
        for own in sorted(by_variable.values(), key=lambda own: sum(_size_bytes(now, capture) for _, _, now in own)):
            free_bytes = capture.free_bytes
            try:
                values = [(capture.in_full(now, before, self._is_original), True) for _, before, now in own]
            except TooLarge:
                capture.free_bytes = free_bytes
                values = [(now, True) if _is_number(now) else (_without_text(now), False) for _, _, now in own]
            for (path, before, _), (value, is_saved) in zip(own, values, strict=True):
                found.append(
                    VariableChange(path, value, MISSING if isinstance(before, ValueNode) else before, is_saved)
                )
        return found

    def _differences(self, look: VariablesView) -> Iterator[tuple[Path, Value, Value]]:
        now_s, seen = time.time(), set[int]()
        unused = {name: scope.liveness.unused for name, scope in look.scopes.items()}
        for key, now in look.live_variables().items():
            before = self._initial.get(key, MISSING)
            if before != now and key[0] in self._known and (key in self._initial or key[1] not in unused[key[0]]):
                for path, old, new in nodes.differences(key, before, now, seen):
                    is_clock = type(new) is float and _STARTED_S <= new <= now_s and old is not MISSING
                    if not is_clock and not (isinstance(new, ValueNode) and new.kind in (nodes.IGNORED, nodes.CYCLE)):
                        yield path, old, new

    def _is_original(self, value: Any) -> bool:
        return not issubclass(type(value), torch.Tensor | np.ndarray) or self._tensors.get(id(value)) is value

    def apply(self, changes: Sequence[VariableChange], *, resets: bool, spared: Sequence[Path] = ()) -> dict[Path, str]:
        """Changes the script's variables. Returns the reason for each path that differs from ``changes`` afterwards.

        ``resets``: also undoes all other changes since training began. ``spared``: values that must stay as they are.
        """
        look = self.look()
        look.all_variables(look.scopes)  # finds the classes of objects that must be made
        restorer, paths = Restorer(look.scopes, look.capture), {change.path for change in changes}
        for path, initial, _ in list(self._differences(look)) if resets else ():
            is_saved = any(path[:length] in paths for length in range(2, len(path) + 1))
            if not is_saved and not any(nodes.overlaps(path, one) for one in spared):
                restorer.put(path, _with_in_place_flags(initial, look.capture))
        failures = {path: REPLAYED for path, reason in restorer.failures.items() if reason == TOO_LARGE}
        restorer = Restorer(look.scopes, look.capture)
        for change in changes:
            if any(nodes.overlaps(change.path, one) for one in spared):
                restorer.compare(change.path, change.value, "is changed by reading the data, which has begun anew")
            elif change.is_saved:
                restorer.put(change.path, change.value)
            else:
                restorer.compare(change.path, change.value, TOO_LARGE)
        return failures | restorer.failures

    def initial_at(self, path: Path) -> Value:
        value = self._initial.get((str(path[0]), str(path[1])), MISSING)
        for key in path[2:]:
            value = nodes.parts_by_key(value).get(key, MISSING)
        return value


def changed_between(before: Described, after: Mapping[tuple[str, str], Value]) -> Iterator[tuple[Path, Value, Value]]:
    seen = set[int]()
    for key, now in after.items():
        yield from nodes.differences(key, before.get(key, MISSING), now, seen)


def _with_in_place_flags(initial: Value, capture: Capture) -> Value:
    """Marks the parts of an initial value whose objects the script's variables still hold."""
    if not isinstance(initial, ValueNode):
        return initial
    items = [_with_in_place_flags(item, capture) for item in initial.items]
    return msgspec.structs.replace(initial, items=items, in_place=initial.identity in capture.values)


def _is_plain_data(value: Any) -> bool:
    return type(value) in SCALARS or issubclass(type(value), (*CONTAINERS, torch.Tensor, np.ndarray, bytes))


def _is_number(value: Value) -> bool:
    return not isinstance(value, ValueNode | str)


def _without_text(value: Value) -> Value:
    return (
        MISSING if isinstance(value, str) or (isinstance(value, ValueNode) and value.kind == nodes.CONSTANT) else value
    )


def _size_bytes(value: Value, capture: Capture) -> int:
    """Estimates the size of a value from its first description."""
    if not isinstance(value, ValueNode):
        return len(value) if isinstance(value, str) else 8
    if value.checksum is None:
        return len(value.data) + sum(_size_bytes(item, capture) for item in value.items)
    held = capture.values[value.identity]
    if value.kind in (nodes.TENSOR, nodes.ARRAY):
        return int(held.nbytes)
    return 1000 * (len(held) if isinstance(held, CONTAINERS) else value.kind == nodes.OBJECT)
