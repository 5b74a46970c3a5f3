"""Reads and sets the positions of iterators that count, such as those of ``enumerate`` and ``range``."""

from __future__ import annotations

import ctypes
import gc
import itertools
from collections import deque
from collections.abc import Iterator
from types import GeneratorType
from typing import Any

from paceline.core.process.user_traceback import is_paceline_file
from paceline.core.variables.frames import is_users_code, loop_iterators

_RANGE: type = type(iter(range(0)))
COUNTERS = (enumerate, itertools.islice, itertools.count, _RANGE, type(iter([0])), type(iter((0,))))
_ADAPTERS = (zip, map, filter, itertools.islice)
_SOURCE, _NEXT, _STOP, _STEP, _TAKEN = range(5)  # the fields of CPython's ``isliceobject``
EXHAUSTED = 2**63 - 1  # the position of an iterator that has no item left


def nested_iterators(iterator: Any) -> Iterator[Any]:
    """Yields the iterator, and those from which it takes its items. Looks into a library's generator, such as tqdm's,
    unless that is running."""
    yield iterator
    if type(iterator) is enumerate:
        yield from nested_iterators(iterator.__reduce__()[1][0])
    elif type(iterator) in _ADAPTERS:
        for held in gc.get_referents(iterator):
            for one in held if type(held) is tuple else (held,):
                if type(one) in (*COUNTERS, *_ADAPTERS, GeneratorType):
                    yield from nested_iterators(one)
    elif type(iterator) is GeneratorType and iterator.gi_frame and _waits_in_library(iterator):
        for one in loop_iterators(iterator.gi_frame):
            yield from nested_iterators(one)


def _waits_in_library(generator: GeneratorType[Any, Any, Any]) -> bool:
    code = generator.gi_code
    return generator.gi_suspended and not (is_users_code(code) or is_paceline_file(code.co_filename))


def position(counter: Any) -> int:
    """Returns a number that rises with each item of one of the ``COUNTERS``."""
    if type(counter) is itertools.count:
        text = repr(counter).removeprefix("count(").removesuffix(")")
        return int(text) if text.lstrip("-").isdigit() else 0  # 0 for a count with another step than 1
    if type(counter) is itertools.islice:
        return 0 if (fields := _fields_of_islice(counter)) is None else int(fields[_TAKEN])
    _, arguments, *index = counter.__reduce__()
    if type(counter) is enumerate:
        return int(arguments[1])
    if type(counter) is _RANGE:
        rest = arguments[0][index[0] or 0 :]
        return rest.start * (1 if rest.step > 0 else -1)  # type: ignore[no-any-return]
    return int(index[0]) if index else EXHAUSTED


def set_position(counter: Any, target: int) -> bool:
    """Moves one of the ``COUNTERS`` to the position ``target``. Returns False if it is beyond that position. An
    ``enumerate`` or ``islice`` only changes its count: it takes no items, and may be waiting for one."""
    now = position(counter)
    if type(counter) is enumerate:
        index = ctypes.c_ssize_t.from_address(id(counter) + object.__basicsize__)  # ``enumobject.en_index``
        if index.value == now:
            index.value = target
        return position(counter) == target
    if type(counter) is itertools.islice:
        if (fields := _fields_of_islice(counter)) is not None:
            fields[_NEXT], fields[_TAKEN] = max(fields[_NEXT], target), target
        return fields is not None
    if now < target:
        rest: Any = counter.__reduce__()[1][0] if type(counter) is _RANGE else range(0)
        step = abs(rest.step)
        deque(itertools.islice(counter, (target - now) // step), maxlen=0)
    return now <= target


def _fields_of_islice(counter: Any) -> ctypes.Array[ctypes.c_ssize_t] | None:
    """Returns None if the ``islice`` is exhausted, skips items, or is not laid out as expected."""
    if counter.__sizeof__() != object.__basicsize__ + 5 * ctypes.sizeof(ctypes.c_ssize_t):
        return None
    fields = (ctypes.c_ssize_t * 5).from_address(id(counter) + object.__basicsize__)
    return fields if fields[_SOURCE] in map(id, gc.get_referents(counter)) and fields[_STEP] == 1 else None
