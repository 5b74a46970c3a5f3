"""Finds the rows below a table's header that are not data: survey questions, units, totals, comments, notes and
legends."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paceline.extensions.columns.tables.type_inference import UNIT_SYMBOL_PATTERN, parse_floats_or_nan

_NUM_SAMPLED_ROWS = 200  # number of rows to examine at each end of the table
# Matches numbers, amounts of money, dates, times, and formulas without a result.
NUMERIC_CELL_PATTERN = re.compile(
    rf"[-+\u2212(]?(?:{UNIT_SYMBOL_PATTERN})?\s?[-+\u2212]?[.,]?\d[\d\s.,:/()'\u2019TZe%+-]*(?:{UNIT_SYMBOL_PATTERN})?|=.*",
    re.IGNORECASE,
)
_FOOTNOTE_PATTERN = re.compile(
    r"[^\w\s]|_|[^\W\d][\w. ]*[:\uff1a]|(source|(foot)?notes?|quelle|stand|fuente|fonte)\b"
    r"|(\d\d?( -|\.)|\w\)) +[^\W\d]|\w{1,3} = [^\W\d]{2}",
    re.IGNORECASE,
)
_LEGEND_HEADING_PATTERN = re.compile(
    r"(l[eé]gend[ae]?|leyenda|zeichenerklärung|key|codes|symbols|abbreviations|(available )?flags|(foot)?notes) ?:?",
    re.IGNORECASE,
)
# Matches the key of a legend entry, such as "*", "(p)", "p:" or "Source:".
_LEGEND_KEY_PATTERN = re.compile(r"[*\u2020\u2021:]+|\(?\w\)|[^\W\d][\w ]{0,19}[:=\uff1a]")
_QUALTRICS_ID_PATTERN = re.compile(r"\{[\"']ImportId[\"']:.*\}")
_SURVEYMONKEY_LABELS = {"Response", "Open-Ended Response"}
# Matches the start of a comment, but not an Excel error such as #N/A.
_COMMENT_PATTERN = re.compile(r"(?!#(N/A|[A-Z/0]+[!?])$)(#|//)", re.IGNORECASE)
_HORIZONTAL_RULE_PATTERN = re.compile(r"[-=_*]{3,}")
_SUBTOTAL_LABEL_PATTERN = (
    r"(sub|sous)[- ]?total|total|zwischensumme|summe|gesamt|ergebnis|subtotale|subtotaal|итого|小计|小計"
)
_TOTAL_LABELS = {
    *("total", "totals", "grand total", "sum", "average", "mean"),
    *("summe", "gesamt", "gesamtsumme", "gesamtergebnis", "insgesamt", "zusammen", "durchschnitt", "mittelwert"),
    *("total général", "moyenne", "total general", "suma", "promedio", "totale", "total geral"),
    *("totaal", "razem", "celkem", "összesen", "summa", "yhteensä", "toplam", "итого", "всего"),
    *("合计", "总计", "合計", "総計", "總計", "합계", "총계"),
}


def find_non_data_rows(frame: Any, empty_rows: NDArray[np.int64], decimal: str) -> dict[int, str]:
    """Finds the rows that hold units, totals or notes instead of data. Returns row position -> first non-empty cell.

    ``frame``: all rows below the header. ``empty_rows``: positions of empty rows. ``decimal``: the decimal mark, "" if
    unknown.
    """
    rows = frame.drop(index=empty_rows) if len(empty_rows) else frame
    survey_headers = _find_survey_header_rows(rows)
    rows = rows.iloc[len(survey_headers) :]
    first_rows = frame_to_text_rows(rows.iloc[:_NUM_SAMPLED_ROWS])
    last_rows = frame_to_text_rows(rows.iloc[-_NUM_SAMPLED_ROWS:])
    numeric_columns = {
        index for index, cells in enumerate(zip(*first_rows, strict=True)) if is_mostly_numeric_column(cells)
    }
    comments = _find_comment_rows(rows, numeric_columns)
    if comments:
        rows = rows.drop(index=list(comments))
        first_rows = frame_to_text_rows(rows.iloc[:_NUM_SAMPLED_ROWS])
        last_rows = frame_to_text_rows(rows.iloc[-_NUM_SAMPLED_ROWS:])
    unit_rows: dict[int, str] = {}
    for row, next_row, position in zip(first_rows, first_rows[1:], rows.index, strict=False):
        if not _is_units_row(row, next_row, numeric_columns):
            break
        unit_rows[position] = _first_nonempty_cell(row)
    # An empty row can mark the start of the footnotes, but only if less than a third of all rows are empty.
    gaps = empty_rows if 3 * len(empty_rows) < len(frame) else empty_rows[:0]
    rules = [position for position, text in comments.items() if _HORIZONTAL_RULE_PATTERN.fullmatch(text)]
    gaps_and_rules = sorted([*gaps, *rules])
    positions = rows.index[-_NUM_SAMPLED_ROWS:]
    notes = _find_legend_rows(last_rows, positions, gaps_and_rules, numeric_columns)
    notes |= _find_footnote_rows(last_rows[: len(last_rows) - len(notes)], positions, gaps_and_rules, numeric_columns)
    rows = rows.drop(index=[*unit_rows, *notes]) if unit_rows or notes else rows
    totals = _find_subtotal_rows(rows, numeric_columns, decimal)
    rows = rows.drop(index=list(totals)) if totals else rows
    for end in (-1, -1, 0):
        if (
            len(rows) > 2
            and _has_numeric_cells(frame_to_text_rows(rows.iloc[[end]]), numeric_columns)
            and _is_grand_total_row(rows, end, decimal)
        ):
            totals[rows.index[end]] = _first_nonempty_cell(frame_to_text_rows(rows.iloc[[end]])[0])
            rows = rows.drop(index=rows.index[end])
    return dict(sorted({**survey_headers, **comments, **unit_rows, **notes, **totals}.items()))


def frame_to_text_rows(frame: Any) -> list[list[str]]:
    rows = zip(frame.itertuples(index=False, name=None), frame.notna().to_numpy(), strict=True)
    return [[str(cell).strip() if is_present else "" for cell, is_present in zip(*row, strict=True)] for row in rows]


def is_mostly_numeric_column(cells: Sequence[str]) -> bool:
    """True if at least half of the cells in the column's upper half are numbers, dates or times. The lower half is
    ignored because it may contain notes."""
    nonempty = list(filter(None, cells))
    upper = nonempty[: max(3, len(nonempty) // 2)]
    return 2 * sum(map(bool, map(NUMERIC_CELL_PATTERN.fullmatch, upper))) >= len(upper) > 0


def _first_nonempty_cell(row: list[str]) -> str:
    return next(filter(None, row), "")


def _has_numeric_cells(rows: list[list[str]], numeric_columns: set[int]) -> bool:
    return any(NUMERIC_CELL_PATTERN.fullmatch(row[index]) for row in rows for index in numeric_columns)


def regex_match_mask(column: Any, pattern: str) -> NDArray[np.bool_]:
    """Returns a mask of the cells that are texts and match the pattern, in any letter case."""
    if column.dtype.kind != "O":
        return np.zeros(len(column), bool)
    matches = re.compile(pattern, re.IGNORECASE).fullmatch
    texts = [text for text in column.dropna().unique().tolist() if matches(str(text).strip())]
    return np.asarray(column.isin(texts))


def _find_survey_header_rows(rows: Any) -> dict[int, str]:
    """Finds the extra header rows in a survey export: the questions and import ids of Qualtrics, or the answer types of
    SurveyMonkey. Returns row position -> first non-empty cell."""
    first_rows = frame_to_text_rows(rows.iloc[:2])
    num_rows = 0
    for index, row in enumerate(first_rows):
        if any(row) and all(map(_QUALTRICS_ID_PATTERN.fullmatch, filter(None, row))):
            num_rows = index + 1
    if not num_rows and first_rows and not any(first_rows[0][:2]):
        labelled = [index for index, cell in enumerate(first_rows[0]) if cell in _SURVEYMONKEY_LABELS]
        num_rows = int(bool(labelled) and not rows.iloc[1:, labelled].isin(_SURVEYMONKEY_LABELS).any(axis=None))
    return dict(zip(rows.index[:num_rows], map(_first_nonempty_cell, first_rows), strict=False))


def _find_comment_rows(rows: Any, numeric_columns: set[int]) -> dict[int, str]:
    """Finds comments (# ...) and rules (-----) anywhere in the table. Returns row position -> first cell."""
    candidates = rows[
        regex_match_mask(rows.iloc[:, 0], rf"{_COMMENT_PATTERN.pattern}.*|{_HORIZONTAL_RULE_PATTERN.pattern}")
    ]
    comment_rows: dict[int, str] = {}
    for position, row in zip(candidates.index, frame_to_text_rows(candidates), strict=True):
        if _HORIZONTAL_RULE_PATTERN.fullmatch(row[0]):
            is_no_data = bool(numeric_columns - {0}) and all(map(_HORIZONTAL_RULE_PATTERN.fullmatch, filter(None, row)))
        else:  # in a column of texts, #fff and #1 are data
            is_alone = bool(numeric_columns) and not _has_numeric_cells([row], numeric_columns)
            is_no_data = 0 in numeric_columns or (is_alone and (" " in row[0][:3] or not any(row[1:])))
        if is_no_data:
            comment_rows[position] = row[0]
    return comment_rows


def _find_subtotal_rows(rows: Any, numeric_columns: set[int], decimal: str) -> dict[int, str]:
    """Finds subtotal rows. Such a row has a label like "Total", "Subtotal" or "North Total". It also either sums the
    group of rows above or below it, or has an empty cell in a text column that all other rows fill. Returns row
    position -> first non-empty cell."""
    text_columns = [index for index in range(rows.shape[1]) if index not in numeric_columns]
    plain = "|".join([_SUBTOTAL_LABEL_PATTERN, *_TOTAL_LABELS])
    is_labelled, is_plain = np.zeros((2, len(rows)), bool)
    for _, column in rows.items():
        matches_label = regex_match_mask(
            column, rf"({plain}):?|.{{1,40}} ({_SUBTOTAL_LABEL_PATTERN}):?|({_SUBTOTAL_LABEL_PATTERN}):? .{{1,40}}"
        )
        is_labelled |= matches_label
        is_plain[matches_label] |= regex_match_mask(column[matches_label], rf"({plain}):?")
    positions = np.flatnonzero(is_labelled)
    if not numeric_columns or not 0 < len(positions) < len(rows) - 1:
        return {}
    is_empty = rows.iloc[:, text_columns].isna().to_numpy()
    is_total = (is_plain & is_empty[:, ~is_empty[~is_labelled].any(axis=0)].any(axis=1))[positions]
    for decimal_mark in decimal or ".,":
        values = np.stack(
            [column_to_floats(rows.iloc[:, index], decimal_mark) for index in sorted(numeric_columns)], axis=1
        )
        is_total |= (
            _mask_rows_equal_to_group_sum(values, positions)
            | _mask_rows_equal_to_group_sum(values[::-1], len(rows) - 1 - positions[::-1])[::-1]
        )
    totals = rows.iloc[positions[is_total]]
    return dict(zip(totals.index, map(_first_nonempty_cell, frame_to_text_rows(totals)), strict=True))


def column_to_floats(column: Any, decimal_mark: str) -> NDArray[np.float64]:
    if column.dtype.kind in "iuf":
        return np.asarray(column, np.float64)
    return parse_floats_or_nan([" ".join(str(cell).split()) for cell in column.astype(object).fillna("")], decimal_mark)


def _mask_rows_equal_to_group_sum(values: NDArray[np.float64], positions: NDArray[np.intp]) -> NDArray[np.bool_]:
    """Returns, for each row in ``positions``, whether it holds the column sums of the rows since the previous position.
    Any other number in the row, such as a group ID, must equal the one above it. Returns all False if only groups of a
    single row match."""
    sums = np.vstack([np.zeros(values.shape[1]), np.nancumsum(values, axis=0)])
    starts = np.append(0, positions[:-1] + 1)
    row_values = values[positions]
    is_sum = np.isclose(sums[positions] - sums[starts], row_values, rtol=1e-3) & (row_values != 0)
    is_group_sum = is_sum.any(axis=1) & (is_sum | np.isnan(row_values) | (row_values == values[positions - 1])).all(
        axis=1
    )
    return np.asarray(is_group_sum & (is_group_sum & (positions - starts > 1)).any())


def _is_units_row(row: list[str], next_row: list[str], numeric_columns: set[int]) -> bool:
    """True if ``row`` holds units, such as %, kg or 1000, and is empty outside the numeric and date columns
    (``numeric_columns``)."""
    filled = [index for index, cell in enumerate(row) if cell]
    if not set(filled) <= numeric_columns:
        return False
    if not _has_numeric_cells([row], numeric_columns):
        return not row[0] or any(
            re.search(r"[^\W\d_]|[%\u2030\u00b0$\u20ac\u00a3\u00a5]", row[index]) for index in filled
        )
    return filled[0] > 0 and next_row[0] != "" and all(re.fullmatch(r"10{3,}(\.0)?", row[index]) for index in filled)


def is_legend_entry(row: list[str]) -> bool:
    """True if the row contains only a key, such as "p:" or "*", and the key's explanation."""
    cells = list(filter(None, map(str.strip, row)))
    return (
        len(cells) == 2
        and bool(_LEGEND_KEY_PATTERN.fullmatch(cells[0]) and re.search(r"[^\W\d]{2}", cells[1]))
        and not _LEGEND_KEY_PATTERN.fullmatch(cells[1])
    )


def _find_legend_rows(
    last_rows: list[list[str]], positions: Any, gaps: list[int], numeric_columns: set[int]
) -> dict[int, str]:
    """Finds a legend: a heading such as "Legend", followed only by rows that do not look like the table's data. Returns
    row position -> first non-empty cell, for the heading and all rows below it."""
    filled_rows = [list(filter(None, row)) for row in last_rows]
    for start in range(1, len(last_rows) - 1):
        heading, *first_entry = filled_rows[start] or [""]
        has_colon = heading.endswith(":")
        if not _LEGEND_HEADING_PATTERN.fullmatch(heading) or len(first_entry) > (2 if has_colon else 0):
            continue
        is_set_off = has_colon or positions[start] - 1 in gaps
        median_length = np.median([len(cells) for cells in filled_rows[:start]])
        if all(
            len(cells) <= 2
            and (
                (is_set_off and len(cells) < median_length)
                or is_legend_entry(row)
                or any(row[index] and not NUMERIC_CELL_PATTERN.fullmatch(row[index]) for index in numeric_columns)
            )
            for row, cells in zip(last_rows[start + 1 :], filled_rows[start + 1 :], strict=True)
        ):
            return dict(zip(positions[start:], map(_first_nonempty_cell, last_rows[start:]), strict=True))
    return {}


def _find_footnote_rows(
    last_rows: list[list[str]], positions: Any, gaps: Any, numeric_columns: set[int]
) -> dict[int, str]:
    """Finds footnote rows at the table's end: rows of text below an empty row, or rows that begin like a note
    ("Source:", "*", "p:"). Returns row position -> first non-empty cell."""
    data = [row for row in last_rows if _has_numeric_cells([row], numeric_columns)]
    note_like_columns = {
        index
        for row in data
        for index, cell in enumerate(row)
        if _FOOTNOTE_PATTERN.match(cell) or _LEGEND_KEY_PATTERN.fullmatch(cell)
    }  # indices of the columns in which even data cells begin like a footnote ("*", "Source:")
    footnote_rows: dict[int, str] = {}
    for index in range(len(last_rows) - 1, 0, -1):
        row = last_rows[index]
        position = int(positions[index])
        above = [gap for gap in gaps if gap < position]
        has_gap = bool(above) and not _has_numeric_cells(
            last_rows[int(np.searchsorted(positions, above[-1])) : index + 1], numeric_columns
        )
        filled = [index for index, cell in enumerate(row) if cell]
        is_alone = len(filled) == 1
        is_marked = is_legend_entry(row) or (is_alone and _FOOTNOTE_PATTERN.match(row[filled[0]]))
        starts_like_note = (is_alone and filled[0] in numeric_columns) or (
            is_marked and filled[0] not in note_like_columns
        )
        if not numeric_columns or _has_numeric_cells([row], numeric_columns) or not (has_gap or starts_like_note):
            break
        footnote_rows[position] = _first_nonempty_cell(row)
    return footnote_rows


def _is_grand_total_row(rows: Any, end: int, decimal: str) -> bool:
    """True if the row at position ``end`` is a row of totals. Either it is the only row with a label such as "Total",
    or it is the only row with an empty first cell and one of its numbers is the sum of the rest of its column."""
    row = frame_to_text_rows(rows.iloc[[end]])[0]
    label = _first_nonempty_cell(row)
    if label.casefold().strip(" :*") in _TOTAL_LABELS:
        return int((rows.iloc[:, row.index(label)].astype(str).str.strip() == label).sum()) == 1
    if row[0] or rows.iloc[:, 0].isna().sum() > 1:
        return False
    for index in np.flatnonzero(row):
        for decimal_mark in decimal or ".,":
            values = parse_floats_or_nan(frame_to_text_rows(rows.iloc[:, [index]].T)[0], decimal_mark)
            if (
                values[end]
                and np.count_nonzero(np.nan_to_num(values)) > 2
                and np.isclose(np.nansum(values), 2 * values[end])
            ):
                return True
    return False
