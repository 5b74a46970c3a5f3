"""Finds the separator of a CSV text, and the row with the column names."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from itertools import islice, pairwise, takewhile
from statistics import multimode

import pandas as pd

from paceline.errors import ConfigError
from paceline.extensions.columns.tables.non_data_rows import FIGURE, are_figures

_ROWS = 200  # how many rows are examined
_LONGEST = 2**30  # the longest cell in characters; the default of Python's csv module is 131,072


def read_rows(head: str, sep: str) -> list[list[str]]:
    csv.field_size_limit(_LONGEST)  # applies to the whole process
    return list(islice(csv.reader(io.StringIO(head, newline=""), delimiter=sep, skipinitialspace=True), _ROWS))


def separator_of(head: str) -> str:
    """Returns the separator that gives most rows the same number of fields."""
    first, *lines = head.split("\n", 100)[:100]
    if "," not in first and lines and all(re.fullmatch(r"[+-]?\d+,\d+\s*|", line) for line in lines):
        return ";"  # a single column of numbers such as 1,5: the comma is the decimal mark
    if hint := re.match(r"sep=(.)\s*$", first):  # a first line such as sep=; tells Excel the separator
        return hint[1]
    even = {sep: Counter(len(row) for row in read_rows(head, sep) if len(row) > 1) for sep in "\t;|,"}
    return max(even, key=lambda sep: max(even[sep].values(), default=0))


def find_header(rows: list[list[str]], source: str) -> tuple[int, list[str]]:
    """Returns the number of rows above the header, and the column names. Raises ConfigError."""
    filled = [at for row in rows for at, cell in enumerate(row, 1) if cell.strip()]
    rows = [row[: max(filled)] if any(map(str.strip, row)) else [] for row in rows]  # drops trailing empty fields
    width = max(multimode(map(len, filter(None, rows))), default=0)  # the usual number of fields in a row
    at, has_row_names = max(range(len(rows)), key=lambda at: sum(map(bool, rows[at])), default=0), False
    for place, row in enumerate(rows):
        below = next(filter(None, rows[place + 1 :]), [])
        named, there = (sum(map(bool, map(str.strip, cells))) for cells in (row, below))
        has_data = any(re.fullmatch(r"-?\d+([.,]\d+)?", cell) for cell in below)
        # R's write.table writes row names as the first column, but no name for this column.
        is_of_r = len(row) == named == width - 1 and len(below) == width and has_data
        names_most = named >= width or (2 * named >= width and (has_data or 2 * min(named, there) > width))
        if row and row[0].startswith("#") and not has_data:
            continue  # skips a comment line above the header, even if it has as many fields as the header
        if is_of_r or (row and len(row) >= width and names_most):  # this row is the header
            at, has_row_names = place, is_of_r
            break
    at = _below_properties(rows, at)
    if not re.search(r"^,|[^\W\d]", ",".join(rows[at] if width else [])) or _is_data(rows[at], rows[at + 1 :]):
        raise ConfigError(f"{source} has no header", fix="give each column a name in the first row")
    names = [name.strip() for name in [""] * has_row_names + rows[at]]
    line = pd.DataFrame([names]).to_csv(header=False, index=False)
    return at, list(pd.read_csv(io.StringIO(line)))  # pandas names unnamed columns, and renames duplicates


def header_warning(rows: list[list[str]], at: int, source: str) -> str:
    """Returns a warning if the header, row ``at``, looks like data: it has a number or a date above each column of
    these. Else returns "". Years and evenly spaced numbers are usual names."""
    header, below = [cell.strip() for cell in rows[at]], [row for row in rows[at + 1 :] if len(row) == len(rows[at])]
    columns = zip(header, zip(*below, strict=True), strict=False)
    names = [name for name, cells in columns if are_figures([cell.strip() for cell in cells])]
    if not names or not header[0] or not all(map(FIGURE.fullmatch, names)):
        return ""
    if all(map(str.isdecimal, names)):
        steps = {int(after) - int(before) for before, after in pairwise(names)}
        if all(1900 <= int(name) <= 2100 for name in names) or steps == {1} or (len(names) > 2 and len(steps) == 1):
            return ""
    what = f"line {at + 1:,} of {source} is read as the header, but looks like data: {', '.join(header)[:60]!r}"
    return f"{what}. If the file has no header, give each column a name in the first row"


def _below_properties(rows: list[list[str]], at: int) -> int:
    """Returns the index of the real header row if the supposed header, row ``at``, begins a block of metadata lines
    such as "Height,34" that have as many fields as the table. Otherwise returns ``at``."""
    filled = [place for place in range(at, len(rows)) if rows[place]]
    above = list(takewhile(lambda place: not FIGURE.fullmatch(rows[place][0]), filled))
    if len(above) < 2 or not all(FIGURE.fullmatch(rows[place][0]) for place in filled[len(above) :]):
        return at
    has_properties = any(FIGURE.fullmatch(cell) for place in above[:-1] for cell in rows[place])
    are_names = all(re.match(r"(?!(na|nan|null|none)$)[^\W\d]", cell, re.IGNORECASE) for cell in rows[above[-1]])
    return above[-1] if above[-1] < filled[-1] and has_properties and are_names else at


def _is_data(row: list[str], below: list[list[str]]) -> bool:
    """True if ``row`` looks like data (5.1,3.5,setosa), not like a header: it has a number, and a text that occurs
    again further down in the same column."""
    has_number = any(re.fullmatch(r"-?\d*[.,]?\d+", cell) for cell in row)
    others = [other for other in below if other != row]  # concatenated files repeat the header
    again = {(place, cell) for other in others for place, cell in enumerate(other) if re.search(r"[^\W\d]", cell)}
    return has_number and any((place, cell) in again for place, cell in enumerate(row))
