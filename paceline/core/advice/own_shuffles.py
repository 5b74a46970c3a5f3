"""Reports the order of a loader's data, so that the launcher can warn if each worker has shuffled it differently.

Only the same rows in another order count. Workers may well have other values, such as caches or negative samples.
"""

from __future__ import annotations

import marshal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import takewhile
from typing import Any
from zlib import crc32

import numpy as np
import torch

from paceline.core.data.data_summary import checksum_of_row, checksums, columns_of
from paceline.core.data.loader import is_data_loader
from paceline.core.variables.frames import running_scopes
from paceline.protocol.data_changes import Column

_LIMIT_S = 3.0  # the check ends once it has computed this long in all
_EVERY_LOOP = 16  # after this many loops over a loader, only loops 32, 64, 128, ... are checked
_MAX_LISTED, _MAX_VALUES = 10_000, 1 << 22  # a longer list or larger array is hashed only after it has changed
_ROW_VALUES = 8  # how many values of an array's row are hashed
_MIN_DISTINCT = 3  # fewer distinct rows may be flags, such as which samples this worker has cached


class OwnShuffles:
    """Watches the arrays and lists of one worker's loaders. ``report`` gets a column's name, a hash of the loop and of
    the column's rows in any order, and a hash of their order.
    """

    def __init__(self, report: Callable[[str, int, int], None]) -> None:
        self._report, self._took_s = report, 0.0
        self._before: dict[int, dict[str, Column]] = {}  # loader -> checksums of some rows when it was last looked at
        self._loops = Counter[int]()

    def add_loader(self, index: int, loader: Any) -> None:
        if self._took_s < _LIMIT_S:
            begun_s, self._before[index] = time.thread_time(), checksums(_columns(loader))
            self._took_s += time.thread_time() - begun_s

    def before_epoch(self, index: int, loader: Any) -> None:
        """Reports the columns that have changed; before the loader's first epoch, also all small ones."""
        loops = self._loops[index] = self._loops[index] + 1
        if self._took_s >= _LIMIT_S or (loops > _EVERY_LOOP and loops.bit_count() > 1):
            return
        begun_s, columns = time.thread_time(), dict(_columns(loader))
        before, self._before[index] = self._before[index], checksums(columns.items())
        for name, some_rows in self._before[index].items():
            has_changed = some_rows != before.get(name, some_rows)
            if has_changed or ((loops == 1 or name not in before) and _is_small(columns[name])):
                keys = _keys(columns[name], until_s=begun_s + _LIMIT_S - self._took_s)
                ranked = np.sort(keys)
                if np.count_nonzero(np.diff(ranked)) + 1 >= _MIN_DISTINCT:
                    loop = crc32(f"{index} {loops}".encode())
                    self._report(name, crc32(ranked.tobytes(), loop), crc32(keys.tobytes()))
        self._took_s += time.thread_time() - begun_s


def _columns(loader: Any) -> Iterator[tuple[str, Any]]:
    """Yields the sequences that decide which sample an index stands for, with their names."""
    if not is_data_loader(loader):
        yield from [("loader", loader)] if isinstance(loader, list) else columns_of(loader, "loader")
        return
    dataset = loader.dataset
    columns = list(columns_of(dataset, "dataset"))
    yield from columns
    variables: dict[str, Any] = {}
    if any(_has_indices(column) for _, column in columns):  # the script may look them up in a permutation
        for scope in running_scopes().values():
            unread = scope.liveness.dead_in_body
            variables |= {name: value for name, value in scope.read().items() if scope.frame and name not in unread}
    if code := getattr(getitem := getattr(type(dataset), "__getitem__", None), "__code__", None):
        variables |= {name: getitem.__globals__.get(name) for name in code.co_names}  # type: ignore[union-attr]
    for name, value in variables.items():
        with suppress(Exception):  # of a scalar, or of a data set without a length
            if isinstance(value, torch.Tensor | np.ndarray | list) and len(value) == len(dataset):
                yield name, value


def _has_indices(column: Any) -> bool:
    """True if the column seems to be 0, 1, 2, ..."""
    with suppress(Exception):  # of rows that are no numbers
        return all(bool(column[row] == row) for row in (0, 1, len(column) - 1))
    return False


def _is_small(column: Any) -> bool:
    if isinstance(column, torch.Tensor | np.ndarray) and column.dtype != object:
        return int(np.prod(column.shape)) <= _MAX_VALUES
    return len(column) <= _MAX_LISTED


def _keys(column: Any, until_s: float) -> np.ndarray[Any, np.dtype[np.uint64]]:
    """Returns a hash of each row; none for a sparse tensor, or once ``time.thread_time`` has passed ``until_s``."""
    with suppress(Exception):  # also of ``fromiter``, if the time is up
        column = column.to_numpy() if hasattr(type(column), "iloc") else column
        if isinstance(column, torch.Tensor) or (isinstance(column, np.ndarray) and column.dtype.kind in "biuf"):
            rows = column.reshape(len(column), -1)
            rows = rows[:, :: -(-rows.shape[1] // _ROW_VALUES) | 1]  # an odd step, to leave the edge of an image
            values = rows.detach().cpu().double().numpy() if isinstance(rows, torch.Tensor) else rows
        else:
            in_time = takewhile(lambda pair: pair[0] % 1024 or time.thread_time() < until_s, enumerate(column))
            values = np.fromiter((_key_of(row) for _, row in in_time), np.float64, len(column))[:, None]
        bits = np.ascontiguousarray(values, dtype=np.float64).view(np.uint64)
        return np.asarray((bits ^ bits >> np.uint64(32)) @ np.arange(1, 2 * bits.shape[1], 2, dtype=np.uint64))
    return np.zeros(0, np.uint64)


def _key_of(row: Any) -> float:
    try:
        return crc32(marshal.dumps(row, 2))  # fast for built-in types; later versions depend on reference counts
    except ValueError:
        return checksum_of_row(row)
