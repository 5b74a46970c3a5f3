"""Reads a table from a file. pandas parses the cells; the other modules here find the encoding, the separator and the
header."""

from __future__ import annotations

import re
import warnings
from itertools import zip_longest
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paceline.errors import ConfigError, HostError, PacelineError, UsageError

if TYPE_CHECKING:
    from paceline.columns.tables.loaded_table import Table

# Patterns of numbers that reveal the decimal mark. _BOTH_MARKS matches 1.234,5 and 1,234.5. _ONE_MARK matches 1.5,
# 0.123 and 1234.567, but not the ambiguous 1.234.
_BOTH_MARKS = re.compile(r"[+-]?\d{1,3}(?:(?:,\d{3})+(?=\.)|(?:\.\d{3})+(?=,))([.,])\d*")
_UNCLEAR = r"[+-]?[1-9]\d{0,2}[.,]\d{3}"
_ONE_MARK = re.compile(rf"(?!{_UNCLEAR}$)[+-]?\d+([.,])\d+")
_OPTIONS = ("encoding", "sep", "decimal", "thousands", "na_values", "dayfirst", "dtype", "sheet_name")


def read_table(path: str | PathLike[str], *, table: str = "", **how: Any) -> Table:
    """Reads a CSV, TSV, Excel, Parquet or SQLite file into memory. Text files may be compressed as .zip, .gz or .bz2.

    Detects the format by the content, not by the file's name. ``table``: the table of a SQLite file or the sheet of a
    workbook, if there are several. ``how``: sheet_name, or options of ``pandas.read_csv``: encoding, sep, decimal,
    thousands, na_values, dayfirst and dtype. Options that are not given are detected. Skips, with a warning, rows of
    units below the header and rows of totals or notes at the end. Refuses more than 1 GiB of text or 200 million cells.
    Raises ConfigError, UsageError, HostError.
    """
    unknown = next((name for name in how if name not in _OPTIONS), None)
    if unknown is not None:
        raise UsageError(
            f"read_table has no option {unknown!r}",
            why=f"its options are table, {', '.join(_OPTIONS)}",
            fix=f"paceline.Table(pandas.read_csv(..., {unknown}=...))",
        )
    path = Path(path)
    try:
        import pandas
    except ImportError as error:
        raise HostError(
            "read_table needs pandas, which is not installed", fix="pip install 'paceline[columns]'"
        ) from error
    try:
        told: list[str] = []
        sheet = how.pop("sheet_name", "")
        found = _read(path, table or sheet, how, told)
    except (PacelineError, MemoryError):
        raise
    except OSError as error:
        raise ConfigError(f"cannot read the table {str(path)!r}: {error.strerror or error}") from error
    except (ValueError, RuntimeError, EOFError, LookupError, pandas.errors.ParserWarning) as error:
        raise ConfigError(f"{path.name} cannot be read: {error}", fix="copy or download it again") from error
    for what in told:
        warnings.warn(what, stacklevel=2)
    return found


def _read(path: Path, table: str, how: dict[str, Any], told: list[str]) -> Table:
    from paceline.columns.tables.loaded_table import Table
    from paceline.columns.tables.packed_files import MOST_CELLS, read_parquet, text_of, too_large
    from paceline.columns.tables.table_header import find_header, read_rows, separator_of
    from paceline.columns.tables.text_rows import TextRows, read_frame

    with path.open("rb") as opened:
        start = opened.read(16)
    if start.startswith(b"PAR1"):
        return Table(read_parquet(path), path.name)
    file = text_of(path, start, table, how.pop("encoding", ""))
    told += [file.told] if file.told else []
    head = file.text[: 2**22].decode("utf-8-sig", "ignore")
    sep = file.sep or how.pop("sep", "") or separator_of(head)
    rows = read_rows(head, sep)
    above, names = find_header(rows, path.name)
    if file.text.count(b"\n") * len(names) > MOST_CELLS:
        raise too_large(path.name)
    dayfirst, decimal = how.pop("dayfirst", None), _chosen_mark(how)
    if not decimal:
        decimal, doubt = _decimal_mark(sep, [] if file.sep else rows)
        told += [f"{path.name}: {doubt}"] if doubt else []
    below = TextRows(file.text.rstrip(b"\r\n") + b"\n", sep, names, above, how, path.name)
    frame = read_frame(below, decimal, told)
    frame.attrs["unread"] = file.unread
    return Table(frame, path.name, decimal=decimal, first_line=above + 2, typed=below.typed(), dayfirst=dayfirst)


def _chosen_mark(how: dict[str, Any]) -> str:
    """Returns the decimal mark that the user has chosen, or ""."""
    decimal: str = how.pop("decimal", "")
    if how.get("thousands") in (".", ","):
        decimal = decimal or {",": ".", ".": ","}[how["thousands"]]
        del how["thousands"]
    return decimal


def _decimal_mark(sep: str, rows: list[list[str]]) -> tuple[str, str]:
    """Detects a file's decimal mark from its first rows. Returns (mark, warning). The mark is "" if it must be detected
    for each column separately. The warning for the user is "" unless the mark is a guess."""
    cells = [cell.strip() for row in rows for cell in row]
    for pattern in (_BOTH_MARKS, _ONE_MARK):
        shown = {found[1]: cell for cell in cells if (found := pattern.fullmatch(cell))}
        if shown.keys() == {","} and sep == "," and pattern is _ONE_MARK:  # "1,5" may be a decimal or two values
            what = f"numbers such as {shown[',']!r} are read with decimal commas"
            return "", f"{what}. If these are no decimals: read_table(..., decimal='.')"
        if shown.keys() == {"."} and sep == ";" and pattern is _ONE_MARK and _has_unclear_column(rows):
            # The mark stays unknown: even a file with decimal commas can have points, as in the time 10.15.
            return "", ""
        if shown:
            return shown.popitem()[0] if len(shown) == 1 else "." if sep == "," else "", ""
    if sep in "\t|" and (unclear := next((cell for cell in cells if re.fullmatch(_UNCLEAR, cell)), "")):
        what = f"numbers such as {unclear!r} are read with decimal points"
        return ".", f"{what}. If a comma is the decimal mark: read_table(..., decimal=',')"
    return "." if sep == "," else "", ""


def _has_unclear_column(rows: list[list[str]]) -> bool:
    """True if some column has an ambiguous number such as 1.234, and no number that reveals the decimal mark."""
    columns = ([cell.strip() for cell in column] for column in zip_longest(*rows, fillvalue=""))
    return any(
        any(re.fullmatch(_UNCLEAR, cell) for cell in cells) and not any(map(_ONE_MARK.fullmatch, cells))
        for cells in columns
    )
