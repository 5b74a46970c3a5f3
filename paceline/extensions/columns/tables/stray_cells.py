"""Removes stray cells: single values beside a sheet's table, or far below it.

Such a cell would add a row or a column. A far one is removed before the sheet is parsed, since python-calamine 0.11
allocates the whole rectangle around a sheet's values, and refuses one of over 100 million cells.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paceline.errors import ConfigError

_MAX_STRAY_CELLS = 10
_MIN_FAR_ROWS = 1000  # a nearer cell below the table may be a note, a total or data
_MIN_FAR_COLUMNS = 20  # a nearer cell beside the header may name an empty column
_MAX_CHEAP_CELLS = 100_000
_MAX_EMPTY_CELLS = 20_000_000  # in a sheet that is over 99 % empty
# Matches a cell with content in an .xlsx sheet; groups: column letters, row number.
_CELL_PATTERN = re.compile(
    rb"""<(?:\w+:)?c\s[^>]*?\br=["']([A-Z]{1,3})(\d{1,7})["'][^>]*(?<!/)>\s*<(?!/).*?</(?:\w+:)?c>""", re.DOTALL
)


def remove_strays_from_xml(xml: bytes, where: str) -> tuple[bytes, list[str]]:
    """Removes stray cells from a sheet with many empty cells. Returns the XML and the removed cells, such as "Z9000".
    Raises ConfigError if the sheet is still too large. ``where`` names the sheet in that error."""
    places = (
        (int(cell[2]) - 1, parse_column_letters(cell[1].decode()), *cell.span()) for cell in _CELL_PATTERN.finditer(xml)
    )
    rows, columns, starts, stops = np.fromiter(places, np.dtype((np.int64, 4))).T
    if _count_empty_cells(rows, columns) <= _MAX_CHEAP_CELLS:
        return xml, []
    is_stray = _mask_strays(rows, columns)
    if _count_empty_cells(rows[~is_stray], columns[~is_stray]) > max(_MAX_EMPTY_CELLS, 100 * len(rows)):
        outermost = dict.fromkeys(
            _format_cell(rows[index], columns[index]) for index in (rows.argmax(), columns.argmax())
        )
        raise ConfigError(
            f"{where} is nearly empty, but has values as far out as {' and '.join(outermost)}",
            why="the empty cells up to there would take too much memory",
            fix="delete the rows and columns beyond the table, or copy the table to a new workbook",
        )
    kept_ranges = zip([0, *stops[is_stray]], [*starts[is_stray], len(xml)], strict=True)
    return b"".join(xml[start:stop] for start, stop in kept_ranges), list(
        map(_format_cell, rows[is_stray], columns[is_stray])
    )


def remove_strays_from_frame(cells: Any) -> tuple[Any, list[str]]:
    """Returns a sheet's data frame without stray cells, and their names."""
    rows, columns = np.nonzero((cells.notna() & (cells != "")).to_numpy())
    is_stray = _mask_strays(rows, columns)
    if not is_stray.any():
        return cells, []
    table = cells.iloc[: rows[~is_stray].max() + 1, : columns[~is_stray].max() + 1]
    return table, list(map(_format_cell, rows[is_stray], columns[is_stray]))


def stray_cells_warning(names: Sequence[str], source: str) -> str:
    what = "a stray cell" if len(names) == 1 else "stray cells"
    return f"{source} is read without {what} outside of its table: {', '.join(names)}" if names else ""


@cache
def parse_column_letters(letters: str) -> int:
    """Returns 0 for A, and 26 for AA."""
    number = 0
    for letter in letters:
        number = 26 * number + ord(letter) - ord("A") + 1
    return number - 1


def _format_cell(row: int, column: int) -> str:
    letters = ""
    while column >= 0:
        letters = chr(ord("A") + column % 26) + letters
        column = column // 26 - 1
    return f"{letters}{row + 1}"


def _count_empty_cells(rows: NDArray[np.int64], columns: NDArray[np.int64]) -> int:
    return int((rows.max(initial=0) + 1) * (columns.max(initial=0) + 1)) - len(rows)


def _mask_strays(rows: NDArray[np.int64], columns: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Returns which of the filled cells are stray, looking from the outside in."""
    is_stray = np.zeros(len(rows), bool)
    for _ in range(min(_MAX_STRAY_CELLS, len(rows) - 1)):
        kept = np.flatnonzero(~is_stray)
        index = _find_outermost_stray(rows[kept], columns[kept])
        if index is None:
            break
        is_stray[kept[index]] = True
    return is_stray


def _find_outermost_stray(rows: NDArray[np.int64], columns: NDArray[np.int64]) -> int | None:
    for index in (int(columns.argmax()), int(rows.argmax())):
        other_rows = np.delete(rows, index)
        row_distance = rows[index] - other_rows.max()
        column_distance = columns[index] - np.delete(columns, index).max()
        is_below_header = rows[index] > np.bincount(other_rows).argmax()  # the header is not below the fullest row
        if (
            row_distance > _MIN_FAR_ROWS
            or column_distance > _MIN_FAR_COLUMNS
            or (column_distance > 1 and is_below_header)
            or (column_distance > 0 and row_distance > 0)
        ):
            return index
    return None
