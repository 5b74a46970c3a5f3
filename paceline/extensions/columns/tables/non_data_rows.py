"""Finds the rows below a table's header that hold units, totals, comments or notes instead of data."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paceline.extensions.columns.tables.type_inference import SIGN, floats

_ROWS = 200  # how many rows are examined at the table's start, and at its end
# Matches numbers, amounts of money, dates, times, and formulas without a result.
FIGURE = re.compile(
    rf"[-+\u2212(]?(?:{SIGN})?\s?[-+\u2212]?[.,]?\d[\d\s.,:/()'\u2019TZe%+-]*(?:{SIGN})?|=.*", re.IGNORECASE
)
_NOTE = re.compile(
    r"[^\w\s]|_|[^\W\d][\w. ]*[:\uff1a]|(source|(foot)?notes?|quelle|stand|fuente|fonte)\b"
    r"|(\d\d?( -|\.)|\w\)) +[^\W\d]",
    re.IGNORECASE,
)
_COMMENT = re.compile(r"(?!#(N/A|[A-Z/0]+[!?])$)(#|//)", re.IGNORECASE)  # #N/A and #REF! are Excel's errors
_RULE = re.compile(r"[-=_*]{3,}")
_SUBTOTAL = r"(sub|sous)[- ]?total|total|zwischensumme|summe|gesamt|ergebnis|subtotale|subtotaal|итого|小计|小計"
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
    of_figures = {at for at, cells in enumerate(zip(*head, strict=True)) if are_figures(cells)}
    comments = _comments(rows, of_figures)
    if comments:
        rows = rows.drop(index=list(comments))
        head, tail = _cells(rows.iloc[:_ROWS]), _cells(rows.iloc[-_ROWS:])
    found: dict[int, str] = {}
    for row, below, place in zip(head, head[1:], rows.index, strict=False):
        if not _is_unit(row, below, of_figures):
            break
        found[place] = _first(row)
    # An empty row can mark the start of the footnotes, but only if less than a third of all rows are empty.
    gaps = empty if 3 * len(empty) < len(frame) else empty[:0]
    rules = [place for place, text in comments.items() if _RULE.fullmatch(text)]
    notes = _notes(tail, rows.index[-_ROWS:], sorted([*gaps, *rules]), of_figures)
    rows = rows.drop(index=[*found, *notes]) if found or notes else rows
    totals = _subtotals(rows, of_figures, decimal)
    rows = rows.drop(index=list(totals)) if totals else rows
    for end in (-1, -1, 0):
        if len(rows) > 2 and _has_figures(_cells(rows.iloc[[end]]), of_figures) and _is_total(rows, end, decimal):
            totals[rows.index[end]] = _first(_cells(rows.iloc[[end]])[0])
            rows = rows.drop(index=rows.index[end])
    return dict(sorted({**comments, **found, **notes, **totals}.items()))


def _cells(frame: Any) -> list[list[str]]:
    rows = zip(frame.itertuples(index=False, name=None), frame.notna().to_numpy(), strict=True)
    return [[str(cell).strip() if is_there else "" for cell, is_there in zip(*row, strict=True)] for row in rows]


def are_figures(cells: Sequence[str]) -> bool:
    """True if at least half of the cells in the column's upper half are numbers, dates or times. The lower half is
    ignored because it may contain notes."""
    known = list(filter(None, cells))
    upper = known[: max(3, len(known) // 2)]
    return 2 * sum(map(bool, map(FIGURE.fullmatch, upper))) >= len(upper) > 0


def _first(row: list[str]) -> str:
    return next(filter(None, row), "")


def _has_figures(rows: list[list[str]], of_figures: set[int]) -> bool:
    return any(FIGURE.fullmatch(row[at]) for row in rows for at in of_figures)


def _matching(column: Any, pattern: str) -> NDArray[np.bool_]:
    """Returns a mask of the cells that are texts and match the pattern, in any letter case."""
    if column.dtype.kind != "O":
        return np.zeros(len(column), bool)
    matches = re.compile(pattern, re.IGNORECASE).fullmatch
    texts = [text for text in column.dropna().unique().tolist() if matches(str(text).strip())]
    return np.asarray(column.isin(texts))


def _comments(rows: Any, of_figures: set[int]) -> dict[int, str]:
    """Finds comments (# ...) and rules (-----) anywhere in the table. Returns row position -> first cell."""
    marked = rows[_matching(rows.iloc[:, 0], rf"{_COMMENT.pattern}.*|{_RULE.pattern}")]
    found: dict[int, str] = {}
    for place, row in zip(marked.index, _cells(marked), strict=True):
        if _RULE.fullmatch(row[0]):
            is_no_data = bool(of_figures - {0}) and all(map(_RULE.fullmatch, filter(None, row)))
        else:  # in a column of texts, #fff and #1 are data
            is_alone = bool(of_figures) and not _has_figures([row], of_figures)
            is_no_data = 0 in of_figures or (is_alone and (" " in row[0][:3] or not any(row[1:])))
        if is_no_data:
            found[place] = row[0]
    return found


def _subtotals(rows: Any, of_figures: set[int], decimal: str) -> dict[int, str]:
    """Finds rows labelled "Total", "Subtotal" or "North Total" that sum up the group of rows above or below them, or
    that alone leave a column of texts empty. Returns row position -> first non-empty cell."""
    of_texts = [at for at in range(rows.shape[1]) if at not in of_figures]
    plain = "|".join([_SUBTOTAL, *_TOTALS])
    is_labelled, is_plain = np.zeros((2, len(rows)), bool)
    for _, column in rows.items():
        is_here = _matching(column, rf"({plain}):?|.{{1,40}} ({_SUBTOTAL}):?|({_SUBTOTAL}):? .{{1,40}}")
        is_labelled |= is_here
        is_plain[is_here] |= _matching(column[is_here], rf"({plain}):?")
    places = np.flatnonzero(is_labelled)
    if not of_figures or not 0 < len(places) < len(rows) - 1:
        return {}
    is_empty = rows.iloc[:, of_texts].isna().to_numpy()
    is_total = (is_plain & is_empty[:, ~is_empty[~is_labelled].any(axis=0)].any(axis=1))[places]
    for mark in decimal or ".,":
        values = np.stack([_floats(rows.iloc[:, at], mark) for at in sorted(of_figures)], axis=1)
        is_total |= _are_sums(values, places) | _are_sums(values[::-1], len(rows) - 1 - places[::-1])[::-1]
    totals = rows.iloc[places[is_total]]
    return dict(zip(totals.index, map(_first, _cells(totals)), strict=True))


def _floats(column: Any, mark: str) -> NDArray[np.float64]:
    if column.dtype.kind in "iuf":
        return np.asarray(column, np.float64)
    return floats([" ".join(str(cell).split()) for cell in column], mark)


def _are_sums(values: NDArray[np.float64], places: NDArray[np.intp]) -> NDArray[np.bool_]:
    """Returns for each row in ``places`` whether it has the sums of the rows since the one before. Its other numbers
    must repeat the row above, as a group's number does. All False if only groups of one row match."""
    sums = np.vstack([np.zeros(values.shape[1]), np.nancumsum(values, axis=0)])
    starts, own = np.append(0, places[:-1] + 1), values[places]
    is_sum = np.isclose(sums[places] - sums[starts], own, rtol=1e-3) & (own != 0)
    found = is_sum.any(axis=1) & (is_sum | np.isnan(own) | (own == values[places - 1])).all(axis=1)
    return np.asarray(found & (found & (places - starts > 1)).any())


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
