"""Joins two tables: finds, for each row of one table, the row of the other table with the same key.

Several rows of the first table may have the same key, such as all flights in one hour. A key may have several columns.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from paceline.errors import ConfigError
from paceline.extensions.columns.key_matching import match_values, shown
from paceline.extensions.columns.tables.dictionary_encoding import KINDS, Distinct

if TYPE_CHECKING:
    import torch


@dataclass(frozen=True)
class Keys:
    columns: tuple[Distinct, ...]

    @classmethod
    def of(cls, columns: Any) -> Keys:
        """Accepts one column or a sequence of columns: lists, numpy arrays, tensors, or columns of pandas, polars or
        arrow. Also accepts a data frame. Values are integers, floats, text, dates or times. Times are compared
        to the microsecond. None, NaN and empty texts are missing values."""
        if hasattr(columns, "columns"):
            columns = [columns[name] for name in columns.columns]
        if not isinstance(columns, list | tuple) or not columns or _is_value(columns[0]):
            columns = [columns]
        made = tuple(Distinct.of(column, f"column {place} of the key") for place, column in enumerate(columns, 1))
        if len({len(column.places) for column in made}) > 1:
            raise ConfigError(
                f"the columns of the key have {' and '.join(f'{len(column.places):,}' for column in made)} rows",
                why="all columns of a key must have the same number of rows",
            )
        return cls(made)

    def __len__(self) -> int:
        return len(self.columns[0].places)

    @property
    def described(self) -> list[str]:
        return [column.kind for column in self.columns]

    def tensors(self) -> list[torch.Tensor]:
        """Encodes the keys as tensors, to send them to another process. For each column, the list has a tensor with the
        index of each row's value, then the distinct values. Text values take two tensors: int64 offsets and UTF-8
        bytes."""
        import torch

        sent: list[NDArray[Any]] = []
        for column in self.columns:
            sent.append(column.places)
            if column.kind == "text":
                encoded = [value.encode(errors="backslashreplace") for value in column.values]  # escapes bad Unicode
                sent.append(np.cumsum([0, *map(len, encoded)], dtype=np.int64))
                sent.append(np.frombuffer(bytearray(b"".join(encoded)), np.uint8))
            else:
                sent.append(np.array(column.values, np.float64 if column.kind == "fractions" else np.int64))
        return [torch.from_numpy(array) for array in sent]

    @classmethod
    def from_tensors(cls, described: Sequence[str], tensors: Sequence[torch.Tensor]) -> Keys:
        """Decodes keys that another process has sent. Raises ConfigError if they are damaged."""
        if not described or not set(described) <= set(KINDS):
            raise _damaged("their columns have no known type")
        if len(tensors) != sum(3 if kind == "text" else 2 for kind in described):
            raise _damaged(f"{len(tensors)} tensors do not fit {len(described)} columns")
        rest, columns = iter(tensors), []
        for kind in described:
            places = _checked(next(rest), np.int64)
            if kind == "text":
                values = _texts(_checked(next(rest), np.int64), _checked(next(rest), np.uint8))
            else:
                values = _checked(next(rest), np.float64 if kind == "fractions" else np.int64).tolist()
            if len(set(values)) != len(values) or any(value != value for value in values):
                raise _damaged("a list of distinct values has a value twice, or NaN")
            if len(places) and not -1 <= places.min() <= places.max() < len(values):
                raise _damaged("a row refers to a value that was not sent")
            columns.append(Distinct(kind, values, places))
        if len({len(column.places) for column in columns}) > 1:
            raise _damaged("the columns differ in length")
        return cls(tuple(columns))

    def examples(self, rows: NDArray[np.int64]) -> str:
        """Returns up to three different keys of these rows, as text for a message."""
        found: dict[str, None] = {}
        for row in rows[:1000].tolist():
            parts = [shown(column, int(column.places[row])) for column in self.columns]
            found[parts[0] if len(parts) == 1 else f"({', '.join(parts)})"] = None
            if len(found) == 3:
                break
        return ", ".join(found)


@dataclass(frozen=True)
class FoundRows:
    rows: NDArray[np.int64]  # the row number of each key; -1 if the table does not have the key
    told: str  # a message to the user if keys were not found, or if types or spellings differ; else ""


class KeyIndex:
    """Finds the rows of a table by their keys. Raises ConfigError if two rows have the same key.

    A row whose key has a missing value is never found.
    """

    def __init__(self, keys: Keys, name: str = "the other table") -> None:
        self.keys, self.name = keys, name
        self._rows = np.flatnonzero(np.all([column.places >= 0 for column in keys.columns], axis=0))
        numbers = _numbered([column.places[self._rows] for column in keys.columns])
        times = np.bincount(numbers, minlength=1)
        if times.max() > 1:
            doubled = self._rows[times[numbers] > 1]
            raise ConfigError(
                f"{(times > 1).sum():,} keys of {name} belong to several rows, such as {keys.examples(doubled)}",
                why="each key must belong to a single row",
                fix="add another column to the key, or drop duplicate rows",
            )

    def find(self, asked: Keys) -> FoundRows:
        """Returns the row number of each key in ``asked``.

        If types or spellings differ between the two tables, compares values as a person would: 7 equals "007" and 7.0,
        and the text "2024-01-31" equals that date. The result then includes a message that tells the user so.
        """
        if len(asked.columns) != len(self.keys.columns):
            raise ConfigError(
                f"the key has {len(asked.columns)} columns here and {len(self.keys.columns)} in {self.name}",
                fix="use the same key columns in the same order for both tables",
            )
        columns, told = list[NDArray[np.int64]](), list[str]()
        for number, (mine, theirs) in enumerate(zip(asked.columns, self.keys.columns, strict=True)):
            match = match_values(mine, theirs, f"Column {number + 1} of the key", self.name)
            told += [match.told] if match.told else []
            places = np.append(match.places, -1)[mine.places]  # each asked value's index in this table's column, or -1
            columns.append(np.concatenate([theirs.places[self._rows], places]))
        numbers, count = _numbered(columns), len(self._rows)
        row_of = np.full(len(numbers), -1)
        row_of[numbers[:count]] = self._rows
        rows = row_of[numbers[count:]]
        lost = np.flatnonzero(rows < 0)
        if len(lost):
            many = f"{len(lost):,} of {len(rows):,} rows have no" if len(lost) < len(rows) else "None of the rows has a"
            told.insert(0, f"{many} match in {self.name}, such as {asked.examples(lost)}.")
        return FoundRows(rows, " ".join(told))


def _numbered(columns: Sequence[NDArray[np.int64]]) -> NDArray[np.int64]:
    """Returns an ID for each row of ``columns``, less than the number of rows. Rows with equal values get the same
    ID."""
    numbers = np.zeros(len(columns[0]), np.int64)
    for places in columns:
        numbers = np.unique(numbers * (places.max(initial=0) + 2) + places + 1, return_inverse=True)[1]
    return numbers


def _is_value(thing: Any) -> bool:
    return isinstance(thing, str | bytes) or not hasattr(thing, "__len__")


def _checked(tensor: torch.Tensor, dtype: type[np.generic]) -> NDArray[Any]:
    array = tensor.detach().cpu().numpy()
    if array.ndim != 1 or array.dtype != dtype:
        raise _damaged(f"a tensor is {array.dtype} with {array.ndim} dimensions")
    return array


def _texts(offsets: NDArray[np.int64], data: NDArray[np.uint8]) -> list[str]:
    if not len(offsets) or offsets[0] != 0 or offsets[-1] != len(data) or (np.diff(offsets) < 0).any():
        raise _damaged("the offsets of a text do not fit its bytes")
    ends, raw = offsets.tolist(), data.tobytes()
    try:
        return [raw[start:stop].decode() for start, stop in pairwise(ends)]
    except UnicodeDecodeError as error:
        raise _damaged("a text is not UTF-8") from error


def _damaged(why: str) -> ConfigError:
    return ConfigError("the keys that another process sent are damaged", why=why)
