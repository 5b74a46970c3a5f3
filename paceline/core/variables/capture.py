"""Describes the script's values as trees of plain data (``nodes.py``).

A first look describes a large value only by a checksum. ``Capture.in_full`` then adds the content of those that have
changed, so that data sets are never copied.
"""

from __future__ import annotations

import random
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from enum import Enum
from functools import cache, partial
from itertools import islice
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, GeneratorType, MethodDescriptorType, ModuleType
from typing import Any

import numpy as np
import torch
from msgspec.structs import replace
from torch import optim
from torch.utils.data import Dataset, Sampler

from paceline.core.process.user_traceback import is_users_module, module_of
from paceline.core.variables import nodes
from paceline.core.variables.attributes import attributes_of
from paceline.core.variables.checksums import SCALARS, bytes_of, checksum, is_dense
from paceline.core.variables.frames import is_users_code, locals_of
from paceline.core.variables.generators import GENERATORS, generator_state
from paceline.core.variables.iterators import COUNTERS, position
from paceline.core.variables.nodes import Value, ValueNode
from paceline.core.variables.pandas_tables import encode_pandas, is_pandas_type, pandas_checksum

_SMALL_BYTES = 1 << 13  # the first look copies tensors up to this size, which includes a generator's state
_WIDE, _NARROW = 500, 32  # the first look reads containers up to this length; the second limit holds within long ones
_HASHED_ITEMS = 20_000  # a changed item is noticed in containers up to this length; in longer ones only by a sample
_MAX_DEPTH, _MAX_NODES = 60, 10_000  # the first look reads so many parts of one variable, and samples the rest
# A shared value is described once, but compared and encoded once for each path to it. Paths can grow exponentially.
_MAX_PATHS = 10 * _MAX_NODES
_ITEM_BYTES = 16  # what a container's item counts toward the size limit
CONTAINERS = (dict, OrderedDict, defaultdict, Counter, list, tuple, set, frozenset, deque, torch.Size)
_ARRAYS = (torch.Tensor, np.ndarray)
_LEAVES = (np.generic, Enum, bytes, int, str, PurePath, *GENERATORS, *COUNTERS)
# The objects of these packages print, plot, log or run things. A restarted script makes its own.
_IGNORED_PACKAGES = frozenset(
    ("_io", "io", "_thread", "threading", "multiprocessing", "concurrent", "subprocess", "contextlib", "tempfile",
     "logging", "typing", "re", "_csv", "csv", "argparse", "sqlite3", "datetime", "tqdm", "rich", "matplotlib",
     "tensorboardX", "wandb", "mlflow", "trackio", "optuna", "paceline")
)  # fmt: skip
_IGNORED_CLASSES = (ModuleType, BuiltinFunctionType, Dataset, Sampler, random.SystemRandom, np.memmap)


class TooLarge(Exception):
    """Raised when the values that are described in full exceed the size limit."""


class Capture:
    """One look at the script's values. It keeps them alive, so do not store it.

    ``wrapped``: the tensors of the wrapped models. ``kept``: the ``id`` of each object that the run restores in
    another way.
    """

    def __init__(self, wrapped: Sequence[torch.Tensor], kept: Set[int]) -> None:
        self.wrapped, self._kept = wrapped, kept
        self._indices = {id(tensor): index for index, tensor in enumerate(wrapped)}
        self._storages: dict[int, list[int]] | None = None
        self.values: dict[int, Any] = {}  # all values that were described, by ``id``
        self._nodes: dict[int, ValueNode] = {}
        self._full_nodes: dict[int, ValueNode] = {}
        self._nodes_left = self._paths = 0
        self._paths_in: dict[int, int] = {}  # how many paths lead from each of ``_nodes`` to its parts
        self._bytes_in: dict[int, int] = {}  # the size of each of ``_full_nodes``
        self.free_bytes = 0  # how much ``in_full`` may still describe

    def describe(self, value: Any, width: int | None = _WIDE, depth: int = 0) -> Value:
        """Describes containers longer than ``width``, and large tensors, by a checksum. ``None``: describes all."""
        kind = type(value)
        if kind in SCALARS and _fits_msgpack(value):
            return value  # type: ignore[no-any-return]
        self._nodes_left = self._nodes_left - 1 if depth else _MAX_NODES
        known, identity = self._nodes if width is not None else self._full_nodes, id(value)
        self._paths += 1
        if (node := known.get(identity)) is None:
            self.values[identity] = value
            try:
                if (node := self._quick_node(value, identity)) is not None:
                    return node
                known[identity] = ValueNode(nodes.CYCLE, identity=identity)
                node = known[identity] = self._bounded_node(value, identity, width, depth)
            except TooLarge:
                del known[identity]
                raise
            except Exception:  # noqa: BLE001  of the value's own code, such as that of a dead weak proxy
                node = known[identity] = ValueNode(nodes.OPAQUE, type_name(kind), identity, checksum=0)
        elif width is not None:
            self._paths += self._paths_in.get(identity, 0)
        elif depth:
            self._spend(self._bytes_in.get(identity, 0))
        return node

    def in_full(self, now: Value, before: Value, is_original: Callable[[Any], bool]) -> Value:
        """Returns ``now`` with all its content, and marks the parts that are still the objects that ``before``
        describes. ``is_original``: False for a new object with a reused ``id``. Raises TooLarge."""
        if isinstance(now, str):
            self._spend(len(now))
        if type(now) is not ValueNode or now.kind in (nodes.OPAQUE, nodes.IGNORED, nodes.CYCLE, nodes.DELETED):
            return now
        value = self.values[now.identity]
        in_place = type(before) is ValueNode and before.identity == now.identity and is_original(value)
        if now.checksum is not None and in_place and now == before:
            return now  # data that a changed container also holds
        if now.checksum is not None:
            return replace(self.describe(value, None), in_place=in_place)  # type: ignore[type-var]
        self._spend(len(now.data) + _ITEM_BYTES * len(now.items))
        if ValueNode not in map(type, now.items):
            return replace(now, in_place=in_place)
        old, keys = nodes.parts_by_key(before), now.keys or range(len(now.items))
        olds = (nodes.MISSING if type(key) is ValueNode else old.get(key, nodes.MISSING) for key in keys)
        return replace(
            now, in_place=in_place, items=[*map(partial(self.in_full, is_original=is_original), now.items, olds)]
        )

    def _spend(self, size_bytes: int) -> None:
        self.free_bytes -= size_bytes
        if self.free_bytes < 0:
            raise TooLarge

    def _quick_node(self, value: Any, identity: int) -> ValueNode | None:
        """Describes what most values of a script are: modules, and the parameters and empty dicts of its layers."""
        kind: type = type(value)
        if _is_ignored(kind) or identity in self._kept:
            return ValueNode(nodes.IGNORED, type_name(kind), identity)
        if identity in self._indices:
            return ValueNode(nodes.WRAPPED, type_name(kind), identity, [self._indices[identity]])
        return ValueNode(nodes.DICT, type_name(kind), identity) if kind is dict and not value else None

    def _bounded_node(self, value: Any, identity: int, width: int | None, depth: int) -> ValueNode:
        """Describes a value with too many paths by a checksum, and notes what another reference to it costs."""
        paths, free_bytes = self._paths, self.free_bytes
        node = self._new_node(value, identity, width, depth)
        if width is None:
            self._bytes_in[identity] = free_bytes - self.free_bytes
        elif self._paths - paths > _MAX_PATHS:
            self._paths = paths
            return self._new_node(value, identity, 0, depth)
        else:
            self._paths_in[identity] = self._paths - paths
        return node

    def _new_node(self, value: Any, identity: int, width: int | None, depth: int) -> ValueNode:
        kind: type = type(value)
        make = partial(ValueNode, type_name=type_name(kind), identity=identity)
        if depth < _MAX_DEPTH and _is_container(kind):
            return self._of_container(value, make, width, depth)
        if issubclass(kind, optim.Optimizer) and self._steps_wrapped(value):
            return make(nodes.IGNORED)
        if issubclass(kind, _ARRAYS):
            return self._of_tensor(value, make, in_full=width is None)
        if is_pandas_type(kind):
            return self._of_table(value, make, in_full=width is None)
        if issubclass(kind, _LEAVES) and (leaf := _of_leaf(value, make)) is not None:
            return leaf
        if depth < _MAX_DEPTH and (attributes := attributes_of(value)) is not None:
            if width is None:
                self._spend(_ITEM_BYTES * len(attributes))
            elif self._nodes_left < 0 or not width:
                return make(nodes.OBJECT, checksum=checksum(attributes))
            return make(nodes.OBJECT, keys=[*attributes], items=self._all(attributes.values(), width, depth))
        return _of_opaque(value, make)

    def _steps_wrapped(self, value: Any) -> bool:
        """True for an optimizer that only passes its steps on to a wrapped one."""
        groups = getattr(value, "param_groups", ())
        return any(id(parameter) in self._indices for group in groups for parameter in group["params"])

    def _all(self, values: Iterable[Any], width: int | None, depth: int) -> list[Value]:
        items = list(values)
        if {float, bool, type(None)}.issuperset(map(type, items)):
            return items
        return [self.describe(item, width, depth + 1) for item in items]

    def _of_container(self, value: Any, make: partial[ValueNode], width: int | None, depth: int) -> ValueNode:
        is_dict = isinstance(value, dict)
        kind = nodes.DICT if is_dict else nodes.LIST if isinstance(value, list) else nodes.COLLECTION
        if width is None:
            self._spend(_ITEM_BYTES * len(value))
        elif len(value) > width or self._nodes_left < 0:
            return make(kind, checksum=checksum(value), version=_hash_of_items(value))
        elif len(value) > _NARROW:
            width = _NARROW
        details: list[Any] = [value.maxlen] if isinstance(value, deque) else []
        if isinstance(value, defaultdict):
            details = [getattr(value.default_factory, "__qualname__", None)]
        keys = self._all(value, width, depth) if is_dict else []
        return make(
            kind, details=details, keys=keys, items=self._all(value.values() if is_dict else value, width, depth)
        )

    def _of_tensor(self, value: Any, make: partial[ValueNode], *, in_full: bool) -> ValueNode:
        if isinstance(value, np.ndarray):
            kind, details, version = nodes.ARRAY, [value.dtype.str, *value.shape], 0
            if type(value) is not np.ndarray or value.dtype.kind in "OVT":
                return make(nodes.OPAQUE, checksum=checksum(value))
        elif (index := self._index_of_wrapped(value)) is not None:
            return make(nodes.WRAPPED, details=[index]) if index >= 0 else make(nodes.IGNORED)
        elif not is_dense(value):
            return make(nodes.OPAQUE, checksum=0)
        else:
            is_trained = value.requires_grad and value.is_leaf
            kind, details = nodes.TENSOR, [str(value.dtype), str(value.device), is_trained, *value.shape]
            version = 0 if value.is_inference() else value._version
        if in_full:
            self._spend(value.nbytes)
        elif value.nbytes > _SMALL_BYTES:
            return make(kind, details=details, checksum=checksum(value), version=version)
        # msgspec encodes a memoryview as bytes, which saves a copy.
        return make(kind, details=details, data=bytes_of(value).data if in_full else bytes_of(value).tobytes())

    def _of_table(self, table: Any, make: partial[ValueNode], *, in_full: bool) -> ValueNode:
        if in_full and (data := encode_pandas(table)) is not None:
            self._spend(len(data))
            return make(nodes.TABLE, data=data)
        return make(nodes.OPAQUE if in_full else nodes.TABLE, checksum=pandas_checksum(table))

    def _index_of_wrapped(self, tensor: torch.Tensor) -> int | None:
        """Returns which wrapped tensor this one shares all its values with, as in ``state_dict()``. Returns -1 for
        another view of wrapped values, and None for a tensor with its own memory."""
        if not is_dense(tensor):
            return None
        if self._storages is None:
            self._storages = {}
            for index, one in enumerate(self.wrapped):
                if is_dense(one) and one.numel():
                    self._storages.setdefault(one.untyped_storage().data_ptr(), []).append(index)
        if (sharing := self._storages.get(tensor.untyped_storage().data_ptr())) is None:
            return None
        return next((index for index in sharing if tensor.is_set_to(self.wrapped[index])), -1)


def _of_leaf(value: Any, make: partial[ValueNode]) -> ValueNode | None:
    match value:
        case np.generic() if value.dtype.kind not in "OV":
            return make(nodes.CONSTANT, details=["numpy", value.dtype.str], data=value.tobytes())
        case Enum():
            return make(nodes.CONSTANT, details=["enum", value.name])
        case bytes():
            return make(nodes.CONSTANT, details=["bytes"], data=value)
        case int() if type(value) is int:
            return make(nodes.CONSTANT, details=["int", hex(value)])
        case str() | PurePath():
            form = "str" if isinstance(value, str) else "path"
            return make(nodes.CONSTANT, details=[form], data=str(value).encode(errors="surrogatepass"))
        case _ if isinstance(value, GENERATORS):
            return make(nodes.GENERATOR, data=generator_state(value))
        case _ if type(value) in COUNTERS and type(value) not in (enumerate, islice):
            return make(nodes.COUNTER, details=[position(value)])
    return None


def _of_opaque(value: Any, make: partial[ValueNode]) -> ValueNode:
    if type(value) is GeneratorType:
        if value.gi_running or value.gi_frame is None or not is_users_code(value.gi_code):
            return make(nodes.IGNORED)
        numbers = [one for one in locals_of(value.gi_frame).values() if type(one) in SCALARS]
        return make(nodes.OPAQUE, checksum=checksum([value.gi_frame.f_lineno, *numbers]))
    if type(value) in COUNTERS:
        return make(nodes.OPAQUE, checksum=position(value))
    if isinstance(value, optim.Optimizer):
        return make(nodes.OPAQUE, checksum=checksum(list(value.state.values())))
    if issubclass(type(value), type | FunctionType | MethodDescriptorType | np.ufunc):
        return make(nodes.IGNORED)
    if type(value) in (complex, range, slice, bytearray, torch.device, torch.dtype):
        return make(nodes.OPAQUE, checksum=checksum(repr(value)))
    return make(nodes.OPAQUE, checksum=checksum(value))


def _fits_msgpack(value: Any) -> bool:
    if type(value) is int:
        return -(2**63) <= value < 2**63
    return type(value) is not str or value.isascii() or len(value) > 10_000 or not _has_surrogates(value)


def _has_surrogates(text: str) -> bool:
    return len(text.encode(errors="ignore").decode()) != len(text)


def _hash_of_items(container: Any) -> int:
    if len(container) <= _HASHED_ITEMS:
        items = tuple(container.values() if isinstance(container, Mapping) else container)
        with suppress(TypeError):  # an item is a list or a dict
            return hash(items)
        return hash(tuple(map(id, items)))
    return 0


def type_name(kind: type) -> str:
    return f"{module_of(kind).replace('__mp_main__', '__main__')}.{kind.__qualname__}"


@cache
def _is_container(kind: type) -> bool:
    return kind in CONTAINERS or (issubclass(kind, CONTAINERS) and is_users_module(module_of(kind)))


@cache
def _is_ignored(kind: type) -> bool:
    if is_users_module(module_of(kind)):
        return False
    if kind.__name__ in ("Namespace", "Subset", "ConcatDataset"):  # these hold values of the script
        return False
    is_output = module_of(kind).startswith(("torch.utils.tensorboard", "torch.profiler"))
    return is_output or issubclass(kind, _IGNORED_CLASSES) or module_of(kind).partition(".")[0] in _IGNORED_PACKAGES
