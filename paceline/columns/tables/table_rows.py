"""Finds the rows below a table's header that hold units, totals or notes instead of data."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paceline.columns.tables.cell_values import SIGN, floats

_ROWS = 200  # how many rows are examined at the table's start, and at its end
# Matches numbers, amounts of money, dates, times, and formulas without a result.
FIGURE = re.compile(
    rf"[-+\u2212(]?(?:{SIGN})?\s?[-+\u2212]?[.,]?\d[\d\s.,:/()'\u2019TZe%+-]*(?:{SIGN})?|=.*", re.IGNORECASE
)
_NOTE = re.compile(r"[^\w\s]|_|[^\W\d][\w. ]*[:\uff1a]|(source|notes?|quelle|stand|fuente|fonte)\b", re.IGNORECASE)
_TOTALS = {
    *("total", "totals", "grand total", "sum", "average", "mean"),
    *("summe", "gesamt", "gesamtsumme", "gesamtergebnis", "insgesamt", "zusammen", "durchschnitt", "mittelwert"),
    *("total général", "moyenne", "total general", "suma", "promedio", "totale", "total geral"),
    *("totaal", "razem", "celkem", "összesen", "summa", "yhteensä", "toplam", "итого", "всего"),
    *("合计", "总计", "合計", "総計", "總計", "합계", "총계"),
}


def no_data(frame: Any, empty: NDArray[np.int64], decimal: str) -> dict[int, str]:
    """Finds the rows that hold units, totals or notes instead of data. Returns row position -> first non-empty cell.

    ``frame``: all rows below the header. ``empty``: positions of empty rows. ``decimal``: the decimal mark, "" if
    unknown.
    """
    rows = frame.drop(index=empty) if len(empty) else frame
    head, tail = _cells(rows.iloc[:_ROWS]), _cells(rows.iloc[-_ROWS:])
    of_figures = {at for at, cells in enumerate(zip(*head, strict=True)) if _are_figures(cells)}
    found: dict[int, str] = {}
    for row, below, place in zip(head, head[1:], rows.index, strict=False):
        if not _is_unit(row, below, of_figures):
            break
        found[place] = _first(row)
    # An empty row can mark the start of the footnotes, but only if less than a third of all rows are empty.
    gaps = empty if 3 * len(empty) < len(frame) else empty[:0]
    notes = _notes(tail, rows.index[-_ROWS:], gaps, of_figures)
    rows = rows.drop(index=[*found, *notes]) if found or notes else rows
    totals: dict[int, str] = {}
    for end in (-1, -1, 0):
        if len(rows) > 2 and _has_figures(_cells(rows.iloc[[end]]), of_figures) and _is_total(rows, end, decimal):
            totals[rows.index[end]] = _first(_cells(rows.iloc[[end]])[0])
            rows = rows.drop(index=rows.index[end])
    return dict(sorted({**found, **notes, **totals}.items()))


def _cells(frame: Any) -> list[list[str]]:
    rows = zip(frame.itertuples(index=False, name=None), frame.notna().to_numpy(), strict=True)
    return [[str(cell).strip() if is_there else "" for cell, is_there in zip(*row, strict=True)] for row in rows]


def _are_figures(cells: Sequence[str]) -> bool:
    """True if at least half of the cells in the column's upper half are numbers, dates or times. The lower half is
    ignored because it may contain notes."""
    known = list(filter(None, cells))
    upper = known[: max(3, len(known) // 2)]
    return 2 * sum(map(bool, map(FIGURE.fullmatch, upper))) >= len(upper) > 0


def _first(row: list[str]) -> str:
    return next(filter(None, row), "")


def _has_figures(rows: list[list[str]], of_figures: set[int]) -> bool:
    return any(FIGURE.fullmatch(row[at]) for row in rows for at in of_figures)


def _is_unit(row: list[str], below: list[str], of_figures: set[int]) -> bool:
    """True if ``row`` is a row of units, such as %, kg or 1000, with cells only in the numeric and date columns
    (``of_figures``)."""
    filled = [at for at, cell in enumerate(row) if cell]
    if not set(filled) <= of_figures:
        return False
    if not _has_figures([row], of_figures):
        return not row[0] or any(re.search(r"[^\W\d_]|[%\u2030\u00b0$\u20ac\u00a3\u00a5]", row[at]) for at in filled)
    return filled[0] > 0 and below[0] != "" and all(re.fullmatch(r"10{3,}(\.0)?", row[at]) for at in filled)


def _notes(tail: list[list[str]], places: Any, gaps: Any, of_figures: set[int]) -> dict[int, str]:
    """Finds footnote rows at the table's end: rows of text below an empty row, or rows that begin like a note
    ("Source:", "*"). Returns row position -> first non-empty cell."""
    data = [row for row in tail if _has_figures([row], of_figures)]
    usual = {
        at for row in data for at, cell in enumerate(row) if _NOTE.match(cell)
    }  # indices of the columns in which data cells, too, begin like a footnote ("*", "Source:")
    found: dict[int, str] = {}
    for at in range(len(tail) - 1, 0, -1):
        row, place = tail[at], int(places[at])
        above = [gap for gap in gaps if gap < place]
        has_gap = bool(above) and not _has_figures(tail[int(np.searchsorted(places, above[-1])) : at + 1], of_figures)
        filled = [at for at, cell in enumerate(row) if cell]
        begins_so = len(filled) == 1 and (
            filled[0] in of_figures or (_NOTE.match(_first(row)) and filled[0] not in usual)
        )
        if not of_figures or _has_figures([row], of_figures) or not (has_gap or begins_so):
            break
        found[place] = _first(row)
    return found


def _is_total(rows: Any, end: int, decimal: str) -> bool:
    """True if the row at position ``end`` is a row of totals. Either it is the only row with a label such as "Total",
    or it is the only row with an empty first cell and one of its numbers is the sum of the rest of its column."""
    row = _cells(rows.iloc[[end]])[0]
    label = _first(row)
    if label.casefold().strip(" :*") in _TOTALS:
        return int((rows.iloc[:, row.index(label)].astype(str).str.strip() == label).sum()) == 1
    if row[0] or rows.iloc[:, 0].isna().sum() > 1:
        return False
    for at in np.flatnonzero(row):
        for mark in decimal or ".,":
            values = floats(_cells(rows.iloc[:, [at]].T)[0], mark)
            if values[end] and np.isclose(np.nansum(values), 2 * values[end]):
                return True
    return False
