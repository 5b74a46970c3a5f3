"""Detects a file's decimal mark from its first rows, and the columns in which 1.234 or 1,234 stays ambiguous."""

from __future__ import annotations

import re
from itertools import zip_longest

# Patterns of numbers that reveal the decimal mark. _BOTH_MARKS matches 1.234,5 and 1,234.5. _ONE_MARK matches 1.5,
# 0.123 and 1234.567, but not the ambiguous 1.234.
_BOTH_MARKS = re.compile(r"[+-]?\d{1,3}(?:(?:,\d{3})+(?=\.)|(?:\.\d{3})+(?=,))([.,])\d*")
_UNCLEAR = re.compile(r"[+-]?[1-9]\d{0,2}([.,])\d{3}")
_ONE_MARK = re.compile(r"(?![+-]?[1-9]\d{0,2}[.,]\d{3}$)[+-]?\d+([.,])\d+")
_CLOCK = re.compile(r"([01]?\d|2[0-4])\.[0-5]\d")  # even a file with decimal commas can have the time 10.15


def decimal_mark(sep: str, rows: list[list[str]]) -> tuple[str, str]:
    """Returns (mark, warning). The mark is "" if it must be detected for each column separately. The warning for the
    user is "" unless the mark is a guess."""
    cells = [cell.strip() for row in rows for cell in row]
    for pattern in (_BOTH_MARKS, _ONE_MARK):
        shown = {found[1]: cell for cell in cells if (found := pattern.fullmatch(cell))}
        if shown.keys() == {","} and sep == "," and pattern is _ONE_MARK:  # "1,5" may be a decimal or two values
            what = f"numbers such as {shown[',']!r} are read with decimal commas"
            return "", f"{what}. If these are no decimals: read_table(..., decimal='.')"
        if shown:
            return shown.popitem()[0] if len(shown) == 1 else "." if sep == "," else "", ""
    return "." if sep == "," else "", ""


def unclear_columns(sep: str, rows: list[list[str]], mark: str) -> tuple[list[int], list[int]]:
    """Returns the indices of the columns with a number such as 1.234 that the file's decimal ``mark`` does not settle,
    in two lists. In the first, only a column's own cells can settle it. In the second, nothing but the commas between
    the fields suggests fractions."""
    columns = [[cell.strip() for cell in column] for column in zip_longest(*rows, fillvalue="")]
    cells = [cell for column in columns for cell in column]
    if any(map(_BOTH_MARKS.fullmatch, cells)):
        return [], []
    is_shown = any(mark in cell and _ONE_MARK.fullmatch(cell) and not _CLOCK.fullmatch(cell) for cell in cells)
    unclear, guessed = [], []
    for at, column in enumerate(columns):
        signs = {found[1] for cell in column if (found := _UNCLEAR.fullmatch(cell))}
        if not signs or any(map(_ONE_MARK.fullmatch, column)):
            continue
        has_whole = any(re.fullmatch(r"[+-]?[1-9]\d{0,2}", cell) for cell in column)  # 987 suggests thousands
        if signs != {mark}:
            is_settled = is_shown and has_whole
        elif mark == "." and sep == ";":  # semicolons suggest decimal commas
            is_settled = False
        elif sep == "," and not (is_shown or has_whole):  # refusing it would refuse pandas' float_format="%.3f"
            guessed.append(at)
            continue
        else:
            is_settled = is_shown
        if not is_settled:
            unclear.append(at)
    return unclear, guessed


def fractions_warning(names: list[str], file: str) -> str:
    """Returns the warning for columns whose numbers such as 1.234 are read as fractions by a guess."""
    columns = f"column {names[0]!r}" + (f" and {len(names) - 1} more" if names[1:] else "")
    what = f"{file}: numbers such as 1.234 in {columns} can be read in two ways, and are read as fractions"
    return f"{what}. If the point separates thousands: read_table(..., decimal=','); if not: decimal='.'"
