"""Finds the separator of a CSV text, and the row with the column names."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from itertools import islice, pairwise, takewhile
from statistics import multimode
from typing import Any

import pandas as pd

from paceline.errors import ConfigError
from paceline.extensions.columns.tables.non_data_rows import (
    NUMERIC_CELL_PATTERN,
    is_legend_entry,
    is_mostly_numeric_column,
)

NUM_SAMPLED_ROWS = 200  # how many rows are examined
_MAX_CELL_CHARS = 2**30  # the longest cell in characters; the default of Python's csv module is 131,072
_QUESTION_PATTERN = re.compile(r"[^\W\d][ )]?[?\uff1f]")
# Matches the placeholders that people write for a missing value in a numeric column.
_NO_VALUE_PATTERN = re.compile(r"\W*|[#<>].*|n\W?[ad]\W?|null|none|unknown|missing|pending|not? .*", re.IGNORECASE)


def parse_first_rows(text_sample: str, sep: str) -> list[list[str]]:
    csv.field_size_limit(_MAX_CELL_CHARS)  # applies to the whole process
    return list(
        islice(csv.reader(io.StringIO(text_sample, newline=""), delimiter=sep, skipinitialspace=True), NUM_SAMPLED_ROWS)
    )


def detect_separator(text_sample: str) -> str:
    """Returns the separator that splits the most rows into the same number of fields."""
    first, *lines = text_sample.split("\n", 100)[:100]
    if "," not in first and lines and all(re.fullmatch(r"[+-]?\d+,\d+\s*|", line) for line in lines):
        return ";"  # a single column of numbers such as 1,5: the comma is the decimal mark
    if hint := re.match(r"sep=(.)\s*$", first):  # a first line such as sep=; tells Excel the separator
        return hint[1]
    field_counts = {
        sep: Counter(len(row) for row in parse_first_rows(text_sample, sep) if len(row) > 1) for sep in "\t;|,"
    }
    return max(field_counts, key=lambda sep: max(field_counts[sep].values(), default=0))


def find_header(rows: list[list[str]], source: str) -> tuple[int, list[str]]:
    """Returns the number of rows above the header, and the column names. Raises ConfigError."""
    filled = [header_index for row in rows for header_index, cell in enumerate(row, 1) if cell.strip()]
    rows = [row[: max(filled)] if any(map(str.strip, row)) else [] for row in rows]  # drops trailing empty fields
    num_columns = max(multimode(map(len, filter(None, rows))), default=0)  # the usual number of fields in a row
    header_index = max(range(len(rows)), key=lambda header_index: sum(map(bool, rows[header_index])), default=0)
    has_row_names = False
    for index, row in enumerate(rows):
        next_row = next(filter(None, rows[index + 1 :]), [])
        num_names, num_next_cells = (sum(map(bool, map(str.strip, cells))) for cells in (row, next_row))
        # When pandas writes a multi-row header, it puts the index's name in an extra row below the header.
        is_index_name = num_next_cells == 1 and num_names == num_columns - 1 > 1 and not row[0] and bool(next_row[0])
        first_data_row = next(islice(filter(None, rows[index + 1 :]), int(is_index_name), None), [])
        has_data = any(re.fullmatch(r"-?\d+([.,]\d+)?", cell) for cell in first_data_row)
        # R's write.table writes row names as the first column, but no name for this column.
        is_r_header = len(row) == num_names == num_columns - 1 and len(next_row) == num_columns and has_data
        has_enough_names = num_names >= num_columns or (
            2 * num_names >= num_columns and (has_data or 2 * min(num_names, num_next_cells) > num_columns)
        )
        if row and row[0].startswith("#") and not has_data:
            continue  # skips a comment line above the header, even if it has as many fields as the header
        if num_names < num_columns and is_legend_entry(row) and not has_data:
            continue
        if is_r_header or (row and len(row) >= num_columns and has_enough_names):  # this row is the header
            header_index = index
            has_row_names = is_r_header
            break
    header_index = _header_index_after_metadata(rows, header_index)
    if not re.search(r"^,|[^\W\d]", ",".join(rows[header_index] if num_columns else [])) or _resembles_data(
        rows[header_index], rows[header_index + 1 :]
    ):
        raise ConfigError(f"{source} has no header", fix="give each column a name in the first row")
    names = [name.strip() for name in [""] * has_row_names + rows[header_index]]
    line = pd.DataFrame([names]).to_csv(header=False, index=False)
    return header_index, list(pd.read_csv(io.StringIO(line)))  # pandas names unnamed columns, and renames duplicates


def header_resembles_data_warning(rows: list[list[str]], header_index: int, source: str) -> str:
    """Returns a warning if the header, row ``header_index``, looks like data: every numeric or date column has a number
    or date as its name. Else returns "". Years and evenly spaced numbers are accepted as names."""
    header = [cell.strip() for cell in rows[header_index]]
    below = [row for row in rows[header_index + 1 :] if len(row) == len(rows[header_index])]
    columns = zip(header, zip(*below, strict=True), strict=False)
    names = [name for name, cells in columns if is_mostly_numeric_column([cell.strip() for cell in cells])]
    if not names or not header[0] or not all(map(NUMERIC_CELL_PATTERN.fullmatch, names)):
        return ""
    if all(map(str.isdecimal, names)):
        steps = {int(after) - int(before) for before, after in pairwise(names)}
        if all(1900 <= int(name) <= 2100 for name in names) or steps == {1} or (len(names) > 2 and len(steps) == 1):
            return ""
    what = (
        f"line {header_index + 1:,} of {source} is read as the header, but looks like data: {', '.join(header)[:60]!r}"
    )
    return f"{what}. If the file has no header, give each column a name in the first row"


def further_header_row_warning(frame: Any, first_line: int, source: str) -> str:
    """Returns a warning if the first row of ``frame`` looks like questions or descriptions of its columns, or else "".
    Only the user can tell such a row from data. ``first_line``: the line below the header."""
    sample = frame.head(NUM_SAMPLED_ROWS).dropna(axis=1, how="all")
    if len(sample) < 4:
        return ""
    labels = []  # the first row's cells in numeric columns
    num_questions = 0
    for _, column in sample.items():
        first, *below = (str(cell).strip() for cell in column.astype(object).fillna(""))
        if is_mostly_numeric_column(below) and first:
            if NUMERIC_CELL_PATTERN.fullmatch(first):
                return ""
            labels += [first] if first not in below and not _NO_VALUE_PATTERN.fullmatch(first) else []
        num_questions += bool(_QUESTION_PATTERN.search(first)) and not any(map(_QUESTION_PATTERN.search, below))
    # A row with only one or two plain words in numeric columns, as in "Ada,sick,late", is probably data.
    are_descriptions = len(set(labels)) > 2 - any(" " in label for label in labels)
    if not (are_descriptions or num_questions > 1 or any(map(_QUESTION_PATTERN.search, labels))):
        return ""
    line = first_line + int(sample.index[0])
    cells = ", ".join(map(str, sample.iloc[0].dropna()))
    what = f"line {line:,} of {source} is read as data, but looks like a further header row: {cells[:60]!r}"
    return f"{what}. If it is one, delete that line"


def _header_index_after_metadata(rows: list[list[str]], header_index: int) -> int:
    """Returns the index of the real header row. It differs from ``header_index`` if that row only begins a block of
    metadata lines, such as "Height,34", with as many fields as the table."""
    filled = [index for index in range(header_index, len(rows)) if rows[index]]
    above = list(takewhile(lambda index: not NUMERIC_CELL_PATTERN.fullmatch(rows[index][0]), filled))
    if len(above) < 2 or not all(NUMERIC_CELL_PATTERN.fullmatch(rows[index][0]) for index in filled[len(above) :]):
        return header_index
    has_properties = any(NUMERIC_CELL_PATTERN.fullmatch(cell) for index in above[:-1] for cell in rows[index])
    are_names = all(re.match(r"(?!(na|nan|null|none)$)[^\W\d]", cell, re.IGNORECASE) for cell in rows[above[-1]])
    is_wide_enough = above[-1] < filled[-1] and not any(rows[filled[len(above)]][len(rows[above[-1]]) :])
    return above[-1] if is_wide_enough and has_properties and are_names else header_index


def _resembles_data(row: list[str], below: list[list[str]]) -> bool:
    """True if ``row`` looks like data (5.1,3.5,setosa), not like a header: it has a number, and a text that occurs
    again further down in the same column."""
    has_number = any(re.fullmatch(r"-?\d*[.,]?\d+", cell) for cell in row)
    other_rows = [other for other in below if other != row]  # concatenated files repeat the header
    text_cells_below = {
        (index, cell) for other in other_rows for index, cell in enumerate(other) if re.search(r"[^\W\d]", cell)
    }
    return has_number and any((index, cell) in text_cells_below for index, cell in enumerate(row))
