"""Finds rows without a label at a table's end that hold statistics of the rows above, such as sums and means.

A row of data may equal a statistic by chance. So rows count as certain only if chance is unlikely, and the layout sets
them apart too.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from functools import cache
from itertools import compress
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paceline.extensions.columns.tables.non_data_rows import column_to_floats, frame_to_text_rows
from paceline.extensions.columns.tables.type_inference import parse_floats_or_nan

_MAX_SUMMARY_ROWS = 8
_MIN_DATA_ROWS = 3  # of two rows, the sum or mean is too often the next value
_MISS_FACTOR = 20.0  # a cell that is no statistic makes chance this much more likely
_MAX_CHANCE = 0.002


class SummaryRows(NamedTuple):
    text_by_position: dict[int, str]
    is_certain: bool = False


def find_summary_rows(rows: Any, decimal: str) -> SummaryRows:
    """``rows``: a data frame without empty rows, indexed by position in the file. ``decimal``: "" if unknown."""
    candidates = (_find_with_decimal_mark(rows, mark) for mark in decimal or ".,")
    return next((found for found in candidates if found.text_by_position), SummaryRows({}))


def _find_with_decimal_mark(rows: Any, mark: str) -> SummaryRows:
    @cache  # parsing a column of text is slow, and most tables need one at most
    def parse_column(index: int) -> NDArray[np.float64]:
        return _parse_numbers(rows.iloc[:, index], mark)

    found = SummaryRows({})
    last_rows = frame_to_text_rows(rows.tail(_MAX_SUMMARY_ROWS))
    last_cells = [[cell if any(map(str.isalnum, cell)) else "" for cell in row] for row in last_rows]  # "-" is empty
    is_text = [dtype.kind not in "iuf" for dtype in rows.dtypes]
    for num_rows in range(1, min(_MAX_SUMMARY_ROWS, len(rows) - _MIN_DATA_ROWS) + 1):
        top_cells = last_cells[-num_rows]
        if not any(top_cells) or (top_cells[0] and any(map(_is_label, compress(top_cells, is_text)))):
            break
        start = len(rows) - num_rows
        cells_by_row = dict(enumerate(last_cells[-num_rows:], start))
        is_set_apart = _is_set_apart(rows, start)
        chance = 1.0
        for row, cells in cells_by_row.items():
            columns = sorted((index for index, cell in enumerate(cells) if cell), key=is_text.__getitem__)
            max_misses = len(columns) // 2 if is_set_apart else 0  # a row of sums may also have their ratio
            chance *= _estimate_row_chance(parse_column, columns, row, start, max_misses)
            if math.isnan(chance):
                break
        if chance <= (1.0 if is_set_apart else _MAX_CHANCE):
            texts = {int(rows.index[row]): ", ".join(filter(None, cells)) for row, cells in cells_by_row.items()}
            found = SummaryRows(texts, is_set_apart and chance <= _MAX_CHANCE)
            if is_set_apart:
                break
    return found


def _parse_numbers(column: Any, mark: str) -> NDArray[np.float64]:
    if column.dtype == "str":
        with suppress(ValueError):  # many times faster, but only for plain numbers
            plain = column.str.replace("," if mark == "." else ".", "").str.replace(mark, ".")
            return np.asarray(plain.astype(np.float64))
    return column_to_floats(column, mark)


def _is_label(cell: str) -> bool:
    """True for a text or a date."""
    return bool(cell) and all(np.isnan(parse_floats_or_nan([cell], mark)[0]) for mark in ".,")


def _is_set_apart(rows: Any, start: int) -> bool:
    """True if the table's first gap is above row ``start``, or if exactly the rows from there on lack a first cell."""
    has_gap_above = np.diff(rows.index[: start + 1]) > 1
    is_unnamed = rows.iloc[:, 0].isna().to_numpy()
    return bool(
        (has_gap_above[-1] and not has_gap_above[:-1].any())
        or (is_unnamed[start:].all() and not is_unnamed[:start].any())
    )


def _estimate_row_chance(
    parse_column: Callable[[int], NDArray[np.float64]],
    columns: list[int],
    row: int,
    num_data_rows: int,
    max_misses: int,
) -> float:
    """Returns the product of the cells' chances, or NaN if more than ``max_misses`` cells are no statistic."""
    chances = []
    for values in map(parse_column, columns):
        chances.append(_estimate_cell_chance(float(values[row]), values[:num_data_rows]))
        if chances.count(None) > max_misses:
            return math.nan
    return math.prod(_MISS_FACTOR if chance is None else chance for chance in chances)


@np.errstate(all="ignore")
def _estimate_cell_chance(value: float, column: NDArray[np.float64]) -> float | None:
    """Returns roughly how likely a data value is to be this close to a statistic of ``column``. Returns None if
    ``value`` is no statistic, rounded to its digits."""
    data = column[np.isfinite(column)]
    if not math.isfinite(value) or len(data) < 2:
        return None
    last_digit = 1.0 if value.is_integer() else 10.0 ** int(Decimal(f"{value:.12g}").as_tuple().exponent)
    tolerance = 0.501 * last_digit
    is_ordinary = value in data
    # A spreadsheet adds exact values, but exports rounded ones.
    sum_tolerance = tolerance * (1 if value.is_integer() else math.sqrt(len(data)))
    if abs(value - data.sum()) <= sum_tolerance and value and not is_ordinary:
        return min(1.0, 2 * sum_tolerance / abs(value) / int(np.count_nonzero(data) or 1))
    if any(abs(value - statistic) <= tolerance for statistic in (data.mean(), data.std(ddof=1), data.std())):
        return 1.0 if is_ordinary else min(1.0, float(last_digit / (2 * data.std())))
    others = (np.median(data), data.min(), data.max(), len(data))
    return 1.0 if any(abs(value - statistic) <= tolerance for statistic in others) else None
