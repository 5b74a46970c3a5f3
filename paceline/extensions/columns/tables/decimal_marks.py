"""Detects a file's decimal mark from its first rows, and the columns in which 1.234 or 1,234 stays ambiguous."""

from __future__ import annotations

import re
from itertools import zip_longest

# Patterns of numbers that reveal the decimal mark. The first matches 1.234,5 and 1,234.5. The third matches 1.5,
# 0.123 and 1234.567, but not the ambiguous 1.234.
_BOTH_MARKS_PATTERN = re.compile(r"[+-]?\d{1,3}(?:(?:,\d{3})+(?=\.)|(?:\.\d{3})+(?=,))([.,])\d*")
_AMBIGUOUS_NUMBER_PATTERN = re.compile(r"[+-]?[1-9]\d{0,2}([.,])\d{3}")
_CLEAR_DECIMAL_PATTERN = re.compile(r"(?![+-]?[1-9]\d{0,2}[.,]\d{3}$)[+-]?\d+([.,])\d+")
# Matches a time of day such as 10.15, which may occur even in a file with decimal commas.
_CLOCK_TIME_PATTERN = re.compile(r"([01]?\d|2[0-4])\.[0-5]\d")


def detect_decimal_mark(sep: str, rows: list[list[str]]) -> str:
    """Returns the mark; "" if it must be detected for each column separately."""
    cells = [cell.strip() for row in rows for cell in row]
    for pattern in (_BOTH_MARKS_PATTERN, _CLEAR_DECIMAL_PATTERN):
        example_by_mark = {match[1]: cell for cell in cells if (match := pattern.fullmatch(cell))}
        if example_by_mark.keys() == {","} and sep == "," and pattern is _CLEAR_DECIMAL_PATTERN:
            return ""  # see ``may_have_lists``
        if example_by_mark:
            return example_by_mark.popitem()[0] if len(example_by_mark) == 1 else "." if sep == "," else ""
    return "." if sep == "," else ""


def may_have_lists(sep: str, rows: list[list[str]]) -> bool:
    """True if "1,5" may be two answers to one question. A cell such as "3,05" shows that commas are decimal marks."""
    return sep == "," and not any(re.fullmatch(r"\s*[+-]?\d+,0\d+\s*", cell) for row in rows for cell in row)


def find_ambiguous_decimal_columns(sep: str, rows: list[list[str]], decimal: str) -> list[int]:
    """Returns the indices of the columns in which a number such as 1.234 is still ambiguous, given the file's mark
    ``decimal``. Their mark must be inferred from their own cells."""
    columns = [[cell.strip() for cell in column] for column in zip_longest(*rows, fillvalue="")]
    cells = [cell for column in columns for cell in column]
    if any(map(_BOTH_MARKS_PATTERN.fullmatch, cells)):
        return []
    has_clear_example = any(
        decimal in cell and _CLEAR_DECIMAL_PATTERN.fullmatch(cell) and not _CLOCK_TIME_PATTERN.fullmatch(cell)
        for cell in cells
    )
    ambiguous = []
    for index, column in enumerate(columns):
        marks_in_column = {match[1] for cell in column if (match := _AMBIGUOUS_NUMBER_PATTERN.fullmatch(cell))}
        if not marks_in_column or any(map(_CLEAR_DECIMAL_PATTERN.fullmatch, column)):
            continue
        # A cell such as 987 suggests that 1.234 in the same column means 1234.
        has_integer = any(re.fullmatch(r"[+-]?[1-9]\d{0,2}", cell) for cell in column)
        if marks_in_column != {decimal}:
            is_resolved = has_clear_example and has_integer
        elif decimal == "." and sep == ";":  # semicolons suggest decimal commas
            is_resolved = False
        else:
            is_resolved = has_clear_example
        if not is_resolved:
            ambiguous.append(index)
    return ambiguous
