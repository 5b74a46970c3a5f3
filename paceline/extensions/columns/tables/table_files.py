"""Reads a table from a file. pandas parses the cells; the other modules here find the encoding, the separator and the
header."""

from __future__ import annotations

import warnings
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paceline.errors import ConfigError, HostError, PacelineError, UsageError

if TYPE_CHECKING:
    from paceline.extensions.columns.tables.loaded_table import Table

_OPTIONS = ("encoding", "sep", "decimal", "thousands", "na_values", "dayfirst", "dtype", "sheet_name")


def read_table(path: str | PathLike[str], *, table: str = "", **how: Any) -> Table:
    """Reads a CSV, TSV, Excel, Parquet or SQLite file into memory. Text files may be compressed as .zip, .gz or .bz2.

    Detects the format by the content, not by the file's name. ``table``: the table of a SQLite file or the sheet of a
    workbook, if there are several. ``how``: sheet_name, or options of ``pandas.read_csv``: encoding, sep, decimal,
    thousands, na_values, dayfirst and dtype. Options that are not given are detected. Skips, with a warning, rows of
    units, totals, subtotals, comments and notes. Refuses more than 1 GiB of text or 200 million cells.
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
    from paceline.extensions.columns.tables.aligned_text import SPACES, gap_of, one_column_warning, with_tabs
    from paceline.extensions.columns.tables.csv_reader import TextRows, read_frame
    from paceline.extensions.columns.tables.decimal_marks import decimal_mark, fractions_warning, unclear_columns
    from paceline.extensions.columns.tables.file_formats import MAX_CELLS, read_parquet, text_of, too_large
    from paceline.extensions.columns.tables.loaded_table import Table
    from paceline.extensions.columns.tables.table_header import find_header, header_warning, read_rows, separator_of

    with path.open("rb") as opened:
        start = opened.read(16)
    if start.startswith(b"PAR1"):
        return Table(read_parquet(path), path.name)
    file = text_of(path, start, table, how.pop("encoding", ""))
    told += [file.told] if file.told else []
    text, sep = file.text, file.sep or how.pop("sep", "")
    is_detected, head = not sep, text[: 2**22].decode("utf-8-sig", "ignore")
    if gap := gap_of(head) if is_detected else SPACES * (sep == SPACES):
        text, sep = with_tabs(text, gap, path.name), "\t"
        head = text[: 2**22].decode("utf-8", "ignore")
    sep = sep or separator_of(head)
    rows = read_rows(head, sep)
    above, names = find_header(rows, path.name)
    if text.count(b"\n") * len(names) > MAX_CELLS:
        raise too_large(path.name)
    doubts = [header_warning(rows, above, path.name)]
    if is_detected and len(names) == 1:
        doubts.append(one_column_warning(rows[above:], path.name))
    dayfirst, decimal = how.pop("dayfirst", None), _chosen_mark(how)
    unclear, guessed = list[str](), list[str]()
    if not decimal:
        decimal, doubt = decimal_mark(sep, [] if file.sep else rows)
        doubts.append(doubt and f"{path.name}: {doubt}")
        if decimal:
            found = unclear_columns(sep, rows[above + 1 :], decimal)
            unclear, guessed = ([names[at] for at in places if at < len(names)] for places in found)
    told += filter(None, doubts)
    below = TextRows(text.rstrip(b"\r\n") + b"\n", sep, names, above, how, path.name)
    frame = read_frame(below, "" if unclear else decimal, told)
    frame.attrs |= {"unread": file.unread, "unclear": unclear}
    read = Table(frame, path.name, decimal=decimal, first_line=above + 2, typed=below.typed(), dayfirst=dayfirst)
    if guessed := [name for name in guessed if name in read.names and _has_only_unclear_fractions(read, name)]:
        told.append(fractions_warning(guessed, path.name))
    return read


def _has_only_unclear_fractions(table: Table, name: str) -> bool:
    """True if the column is read as fractions, and no row below the first ones has a value such as 0.125."""
    values = table[name]
    return values.dtype.kind == "f" and not ((abs(values) < 1) & (values != 0)).any()


def _chosen_mark(how: dict[str, Any]) -> str:
    """Returns the decimal mark that the user has chosen, or ""."""
    decimal: str = how.pop("decimal", "")
    if how.get("thousands") in (".", ","):
        decimal = decimal or {",": ".", ".": ","}[how["thousands"]]
        del how["thousands"]
    return decimal
