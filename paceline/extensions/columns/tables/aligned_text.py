"""Converts a table whose columns are aligned by spaces to one with tabs."""

from __future__ import annotations

import re

from paceline.errors import ConfigError
from paceline.extensions.columns.tables.non_data_rows import FIGURE

SPACES = r"\s+"  # the value of ``sep`` that separates columns at any run of spaces, as in pandas
_NO_ROW = re.compile(r"\s*(#.*|[-=_\s]*)")  # a comment, a rule or an empty line
_FIX = "paceline.Table(pandas.read_fwf(...))"


def gap_of(head: str) -> str:
    """Returns the pattern of the spaces between columns, if the text has aligned columns and one has numbers. Else
    returns ""."""
    lines = [line.strip() for line in head.split("\n", 100)[:100] if not _NO_ROW.fullmatch(line)]
    if len(lines) < 2 or re.search(r'[\t;|,"]', lines[0]) or not any("  " in line for line in lines):
        return ""
    for gap in (r"\s{2,}", SPACES):  # the first allows names such as New York
        rows = [re.split(gap, line) for line in lines]
        if len(rows[0]) > 1 and all(len(row) == len(rows[0]) for row in rows):
            return gap if any(all(map(FIGURE.fullmatch, cells)) for cells in zip(*rows[1:], strict=True)) else ""
    return ""


def with_tabs(text: bytes, gap: str, source: str) -> bytes:
    """Replaces each ``gap`` by a tab. Raises ConfigError if rows differ in their number of cells."""
    lines, width = text.decode("utf-8-sig", "replace").split("\n"), 0
    for at, line in enumerate(lines):
        if _NO_ROW.fullmatch(line):
            lines[at] = "".join(line.split()) if "#" not in line else " ".join(line.split())
            continue
        cells = re.split(gap, line.strip())
        if len(cells) != (width := width or len(cells)):
            raise ConfigError(
                f"line {at + 1:,} of {source} has {len(cells)} fields, and the header has {width}",
                why="its columns are separated by spaces, which cannot show an empty cell or a cell with spaces",
                fix=_FIX,
            )
        lines[at] = "\t".join(cells)
    return "\n".join(lines).encode()


def one_column_warning(rows: list[list[str]], source: str) -> str:
    """Returns a warning if the only column of ``rows``, which begin with the header, looks like several. Else ""."""
    header, *below = [row[0].split() for row in rows if row and not _NO_ROW.fullmatch(row[0])] or [[]]
    with_figures = sum(len(words) > 1 and any(map(FIGURE.fullmatch, words)) for words in below)
    if len(header) < 2 or 2 * with_figures <= len(below):
        return ""
    return (
        f"{source} is read as one column, {' '.join(header)[:40]!r}. "
        f"If spaces separate its columns: read_table(..., sep=r'{SPACES}'), or {_FIX}"
    )
