"""Builds values from their descriptions (``nodes.py``), and puts them into the script's variables.

No description can name code to run: an object is made without calling its class, and only of a class that the script's
variables already lead to.
"""

from __future__ import annotations

import copy
from collections import defaultdict, deque
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path as FilePath
from typing import Any

import msgspec
import numpy as np
import torch
from torch import nn

from paceline.core.variables import nodes
from paceline.core.variables.attributes import attributes_of, has_plain_attributes, set_attribute
from paceline.core.variables.capture import CONTAINERS, Capture, type_name
from paceline.core.variables.frames import UNSET, Scope
from paceline.core.variables.generators import GENERATORS, new_generator, set_generator_state
from paceline.core.variables.iterators import COUNTERS, set_position
from paceline.core.variables.nodes import Path, Value, ValueNode
from paceline.core.variables.pandas_tables import decode_pandas

_FACTORIES = {kind.__name__: kind for kind in (list, dict, set, int, float)}
NOT_SAVED = "cannot be saved as plain data"
NOT_MADE = "is an object that the restarted script has not made"
NOT_FITTING = "does not fit what the script has now"
TOO_LARGE = "is larger than --save-variables allows"


class Restorer:
    """Writes values into ``scopes``. ``capture`` has described their present values. ``failures`` gets the reason for
    each path whose value could not be restored, or not all of it."""

    def __init__(self, scopes: Mapping[str, Scope], capture: Capture) -> None:
        self._scopes, self._capture = scopes, capture
        self._built: dict[int, Any] = {}  # by ``ValueNode.identity``, so that two names of one value stay so
        self._filled: set[int] = set()  # ``id`` of each object that was changed in place
        self._path: Path = ()
        self.failures: dict[Path, str] = {}

    def put(self, path: Path, value: Value) -> None:
        self._path = path
        try:
            holder, now = self._find(path)
            if (new := self._build(value, now)) is not now:
                _set_part(holder, path[-1], new)
        except (LookupError, TypeError, ValueError, AttributeError, RuntimeError, msgspec.DecodeError):
            self.failures[path] = NOT_FITTING

    def compare(self, path: Path, value: Value, reason: str) -> None:
        """Records a failure for ``reason`` unless the script has this value already."""
        with suppress(LookupError):
            now = self._find(path)[1]
            if now is not UNSET and nodes.are_equal(self._capture.describe(now), value):
                return
        self.failures[path] = reason

    def _find(self, path: Path) -> tuple[Any, Any]:
        """Returns what holds the value at ``path``, and the value. Raises LookupError if there is no such holder."""
        holder: Any = self._scopes[str(path[0])]
        for key in path[1:-1]:
            holder = _parts(holder)[key]
        return holder, _parts(holder).get(path[-1], UNSET)

    def _fail(self, reason: str, now: Any) -> Any:
        self.failures[self._path] = reason
        return now

    def _build(self, node: Value, now: Any) -> Any:
        """Returns the described value. ``now`` is the script's present one, which may be changed in place."""
        if not isinstance(node, ValueNode):
            return node
        if node.kind == nodes.DELETED:
            return UNSET
        if node.kind in (nodes.IGNORED, nodes.CYCLE) and node.identity not in self._built:
            return now
        if node.checksum is not None:
            is_same = now is not UNSET and nodes.are_equal(self._capture.describe(now), node)
            return now if is_same else self._fail(NOT_SAVED if node.kind == nodes.OPAQUE else TOO_LARGE, now)
        if node.identity not in self._built:
            self._built[node.identity] = self._build_new(node, now)
        return self._built[node.identity]

    def _build_new(self, node: ValueNode, now: Any) -> Any:
        is_alike = type_name(type(now)) == node.type_name
        is_reusable = is_alike and id(now) not in self._filled
        match node.kind:
            case nodes.CONSTANT:
                return self._constant(node)
            case nodes.WRAPPED:
                tensor = self._capture.wrapped[int(node.details[0] or 0)]
                is_there = isinstance(now, torch.Tensor) and (now is tensor or now.is_set_to(tensor))
                return now if is_there else tensor if type_name(type(tensor)) == node.type_name else tensor.detach()
            case nodes.TENSOR | nodes.ARRAY:
                return self._tensor(node, now if is_reusable and node.in_place else None)
            case nodes.TABLE:
                return self._table(node, now if is_reusable and node.in_place else None)
            case nodes.COUNTER:
                is_moved = type(now) in COUNTERS and is_alike and set_position(now, int(node.details[0] or 0))
                return now if is_moved else self._fail(NOT_MADE, now)
            case nodes.GENERATOR:
                return self._generator(node, now if is_reusable else None)
            case nodes.OBJECT:
                return self._object(node, now, is_reusable=is_reusable)
        return self._container(node, now, in_place=is_reusable and node.in_place)

    def _constant(self, node: ValueNode) -> Any:
        match node.details:
            case ["numpy", str(dtype)]:
                return np.frombuffer(node.data, dtype)[0]
            case ["enum", str(name)]:
                return self._classes[node.type_name][name]
            case ["int", str(digits)]:
                return int(digits, 16)
            case ["bytes"]:
                return node.data
        text = node.data.decode(errors="surrogatepass")
        return FilePath(text) if node.details == ["path"] else text

    def _tensor(self, node: ValueNode, now: Any) -> Any:
        details: list[Any] = node.details
        if node.kind == nodes.ARRAY:
            array = np.frombuffer(bytearray(node.data), details[0]).reshape(details[1:])
            if now is None or (now.shape, now.dtype) != (array.shape, array.dtype):
                return array
            self._filled.add(id(now))
            now[...] = array
            return now
        name, device, is_trained, *shape = details
        dtype = vars(torch)[name.removeprefix("torch.")]
        flat = torch.frombuffer(bytearray(node.data), dtype=dtype) if node.data else torch.zeros(0, dtype=dtype)
        tensor = flat.view(shape).to(now.device if now is not None else _device(device), copy=True)
        if now is None or now.is_inference():
            is_parameter = node.type_name == type_name(nn.Parameter)
            return nn.Parameter(tensor, is_trained) if is_parameter else tensor.requires_grad_(is_trained)
        self._filled.add(id(now))
        now.data = now.data.copy_(tensor) if (now.shape, now.dtype) == (tensor.shape, tensor.dtype) else tensor
        return now

    def _table(self, node: ValueNode, now: Any) -> Any:
        if now is None:
            return decode_pandas(node.data)
        self._filled.add(id(now))
        now.__init__(decode_pandas(node.data))  # pandas has no public way to replace a table's content
        return now

    def _generator(self, node: ValueNode, now: Any) -> Any:
        generator = now or new_generator(self._classes[node.type_name])
        self._filled.add(id(generator))
        set_generator_state(generator, node.data)
        return generator

    def _object(self, node: ValueNode, now: Any, *, is_reusable: bool) -> Any:
        # A wrapped model must not get the values of its copy, as after ``best = model`` before the loop.
        if not is_reusable or self._mixes_wrapped(node, now):
            kind = self._classes.get(node.type_name)
            if kind is None or not has_plain_attributes(kind):
                return self._fail(NOT_MADE, now)
            now = self._new_instance(kind)
        self._filled.add(id(now))
        self._built[node.identity] = now
        before, saved = _parts(now), nodes.parts_by_key(node)
        for name in before.keys() - saved.keys():
            if _is_data(self._capture.describe(before[name])):
                set_attribute(now, name, UNSET)
        for name, part in saved.items():
            if (new := self._part(part, before.get(name, UNSET))) is not before.get(name, UNSET):
                set_attribute(now, name, new)
        return now

    def _mixes_wrapped(self, node: ValueNode, now: Any) -> bool:
        wrapped = set(map(id, self._capture.wrapped))
        is_wrapped = isinstance(now, nn.Module) and not wrapped.isdisjoint(map(id, now.parameters()))
        return is_wrapped and not nodes.has_kind(node, nodes.WRAPPED)

    def _new_instance(self, kind: type) -> Any:
        if issubclass(kind, nn.Module):  # the script has copied a module, as by ``best = copy.deepcopy(model)``
            return copy.deepcopy(next(one for one in list(self._capture.values.values()) if type(one) is kind))
        return kind() if kind.__module__ in ("types", "argparse") else object.__new__(kind)

    def _part(self, node: Value, now: Any) -> Any:
        new = self._build(node, now)
        if new is UNSET and isinstance(node, ValueNode) and node.kind in (nodes.IGNORED, nodes.CYCLE):
            self._fail(NOT_SAVED, new)
        return new

    def _container(self, node: ValueNode, now: Any, *, in_place: bool) -> Any:
        is_alike = type_name(type(now)) == node.type_name
        kind: Any = type(now) if is_alike else self._classes[node.type_name]
        if not issubclass(kind, CONTAINERS):
            raise TypeError(kind)
        before = _parts(now) if isinstance(now, dict | list | tuple | deque) else {}
        keys = [self._build(key, UNSET) for key in node.keys] if node.kind == nodes.DICT else range(len(node.items))
        parts = [self._part(item, before.get(key, UNSET)) for key, item in zip(keys, node.items, strict=True)]
        if any(part is UNSET for part in (*parts, *(keys if node.keys else ()))):
            return self._fail(self.failures.get(self._path, NOT_SAVED), now)
        if issubclass(kind, tuple | frozenset):
            return kind(parts) if kind in CONTAINERS else tuple.__new__(kind, parts)
        new = now if in_place else copy.copy(now) if is_alike and kind in CONTAINERS else _empty(kind, node)
        self._filled.add(id(new))
        new.clear()
        if isinstance(new, dict):
            for key, part in zip(keys, parts, strict=True):
                new[key] = part
        else:
            (new.update if isinstance(new, set) else new.extend)(parts)
        return new

    @cached_property
    def _classes(self) -> dict[str, Any]:
        seen = (one if isinstance(one, type) else type(one) for one in self._capture.values.values())
        return {type_name(kind): kind for kind in (*seen, *CONTAINERS, *GENERATORS)}


def _empty(kind: Any, node: ValueNode) -> Any:
    if kind is deque:
        return deque(maxlen=node.details[0])  # type: ignore[arg-type]
    if kind is defaultdict:
        return defaultdict(None if node.details[0] is None else _FACTORIES[str(node.details[0])])
    return next(base for base in kind.__mro__ if base in CONTAINERS).__new__(kind)


def _parts(holder: Any) -> dict[Any, Any]:
    if isinstance(holder, Scope):
        return holder.read()
    if isinstance(holder, dict):
        return holder
    return dict(enumerate(holder)) if isinstance(holder, list | tuple | deque) else attributes_of(holder) or {}


def _set_part(holder: Any, key: Any, value: Any) -> None:
    if isinstance(holder, Scope):
        if value is not UNSET:
            holder.write(key, value)
    elif not isinstance(holder, dict | list):
        set_attribute(holder, key, value)
    elif value is UNSET:
        del holder[key]
    else:
        holder[key] = value


def _is_data(value: Value) -> bool:
    return not isinstance(value, ValueNode) or value.kind not in (
        nodes.IGNORED,
        nodes.OPAQUE,
        nodes.OBJECT,
        nodes.CYCLE,
    )


def _device(name: str) -> torch.device:
    """Returns where a tensor goes that was on device ``name``. The restarted worker may have another GPU, or none."""
    device = torch.device(name)
    if device.type != "cuda":
        return device
    return (
        device
        if (device.index or 0) < torch.cuda.device_count()
        else torch.device("cuda" if torch.cuda.is_available() else "cpu")
    )
