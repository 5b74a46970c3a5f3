"""Reads the rows of a CSV text with pandas. Keeps a column as text if parsing it would lose data, such as the leading
zeros of 007 or the country code NA."""

from __future__ import annotations

import csv
import io
import re
import warnings
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

import numpy as np
import pandas as pd

from paceline.errors import ConfigError
from paceline.extensions.columns.tables.non_data_rows import find_non_data_rows
from paceline.extensions.columns.tables.stacked_tables import (
    find_repeated_headers,
    find_suspected_footnotes,
    find_titles,
)
from paceline.extensions.columns.tables.summary_rows import find_summary_rows
from paceline.extensions.columns.tables.type_inference import differ_by_trailing_zeros

_EXTRA_COLUMN_PREFIX = "\0"  # name prefix of the temporary columns that catch fields beyond the header's last column
# Regular expressions for codes that pandas would read as numbers: 007, 12E5 and +4930123456. A single combined
# expression would be several times slower.
_NUMERIC_CODE_PATTERNS = (rb'0(?<=[\s",;|]0)\d[\d.]*[\s",;|]', rb'E\d+[\s",;|]', rb'\+\d{7,}[\s",;|]')
# Matches cells that may be a missing value or a real word.
_NA_WORD_PATTERN = rb'[\s",;|](NA|NULL|null|None|NaN|nan)[\s",;|]'


@dataclass(frozen=True)
class CsvSource:
    text: bytes
    sep: str
    column_names: list[str]
    num_rows_above_header: int
    read_csv_options: dict[str, Any]
    file_name: str
    max_extra_fields: int = 1  # the number of fields that a row may have beyond the header's last column

    def columns_with_user_dtype(self) -> set[str]:
        dtype = self.read_csv_options.get("dtype")
        return set() if dtype is None else set(dtype) if isinstance(dtype, dict) else set(self.column_names)

    def describe_line(self, position: int) -> str:
        return f"line {self.num_rows_above_header + 2 + position:,} of {self.file_name}"

    def read(self, *, skip_rows: Sequence[int] = (), **extra_options: Any) -> Any:
        """Reads the rows below the header. The data frame's index holds each row's position in the file. ``skip_rows``:
        positions of rows to leave out. Raises ConfigError."""
        first_row = self.num_rows_above_header + 1
        names = [*self.column_names, *(f"{_EXTRA_COLUMN_PREFIX}{index}" for index in range(self.max_extra_fields))]
        options = {"sep": self.sep, "names": names, "header": None, "index_col": False}
        options |= {
            "skipinitialspace": True,
            "skip_blank_lines": False,
            "low_memory": False,
            **self.read_csv_options,
            **extra_options,
        }
        if pd.__version__.startswith("3.0."):
            options["float_precision"] = "round_trip"  # pandas after 3.0 reads floats exactly without this option
        skipped = [*range(first_row), *(first_row + position for position in skip_rows)]
        try:
            # Raise an error instead of letting pandas silently drop a row's extra fields.
            with warnings.catch_warnings(action="error", category=pd.errors.ParserWarning):
                frame = pd.read_csv(io.BytesIO(self.text), skiprows=skipped, **options)
        except pd.errors.EmptyDataError:
            return pd.DataFrame(columns=options["names"], dtype=object)
        except (pd.errors.ParserError, pd.errors.ParserWarning) as error:
            num_extra_fields = self.check_row_lengths()
            # pandas 3.0 can run out of buffer while it pads many short rows.
            if "Buffer overflow" in str(error) and (text := _pad_rows(self.text, self.sep, len(names))) != self.text:
                return replace(self, text=text).read(skip_rows=skip_rows, **extra_options)
            if num_extra_fields <= self.max_extra_fields:
                raise
            return replace(self, max_extra_fields=num_extra_fields).read(skip_rows=skip_rows, **extra_options)
        if skip_rows:
            frame.index = np.delete(np.arange(len(frame) + len(skip_rows)), skip_rows)
        return frame

    def read_columns_as_text(self, names: list[str], *, skip_rows: Sequence[int]) -> Any:
        """Reads the columns ``names`` as unparsed text. Only empty cells and the user's ``na_values`` count as
        missing."""
        num_fields = len(self.column_names) + self.max_extra_fields
        # Appends a dummy row of full width: with ``usecols``, pandas raises an error if there are more column names
        # than fields in the longest row.
        dummy_row = self.sep.join(['""'] * num_fields) + "\n"
        rows = replace(self, text=self.text + dummy_row.encode())
        return rows.read(skip_rows=skip_rows, usecols=names, dtype=str, keep_default_na=False).iloc[:-1]

    def check_row_lengths(self) -> int:
        """Raises ConfigError if a row has more fields than the header. Extra fields are allowed if they are empty;
        returns how many there are."""
        rows = csv.reader(io.StringIO(self.text.decode(errors="replace"), newline=""), delimiter=self.sep)
        num_extra_fields = 0
        for row in islice(rows, self.num_rows_above_header + 1, None):
            if any(row[len(self.column_names) :]):
                has = f"has {len(row)} fields, and the header has {len(self.column_names)}"
                raise ConfigError(f"line {rows.line_num:,} of {self.file_name} {has}")
            num_extra_fields = max(num_extra_fields, len(row) - len(self.column_names))
        return num_extra_fields


def _pad_rows(text: bytes, sep: str, num_fields: int) -> bytes:
    rows = csv.reader(io.StringIO(text.decode(), newline=""), delimiter=sep, skipinitialspace=True)
    writer = csv.writer(padded := io.StringIO(), delimiter=sep, quoting=csv.QUOTE_ALL)
    writer.writerows(row + [""] * (num_fields - len(row)) for row in rows)
    return padded.getvalue().encode()


def reread_missing_cells(source: CsvSource, frame: Any, names: list[str], *, skip_rows: Sequence[int]) -> Any:
    """Rereads the columns ``names`` as unparsed text. The result covers at least the rows in which ``frame`` has a
    missing value in these columns."""
    if b'"' in source.text:  # a quoted cell may span lines, so rows cannot be picked by line number
        return source.read_columns_as_text(names, skip_rows=skip_rows)
    positions = frame.index[frame[names].isna().any(axis=1)]
    lines = source.text.splitlines(keepends=True)
    selected_lines = b"".join(lines[source.num_rows_above_header + 1 + position] for position in positions)
    return (
        replace(source, text=selected_lines, num_rows_above_header=-1)
        .read_columns_as_text(names, skip_rows=())
        .set_index(positions)
    )


def read_cleaned_frame(source: CsvSource, decimal: str, notices: list[str]) -> Any:
    """Reads the rows into a data frame. A column stays text if pandas could misread it as numbers.

    ``decimal``: the decimal mark, "" if unknown. If rows of units, totals or notes are left out, a warning is appended
    to ``notices``.
    """
    frame = source.read()
    empty = np.array([], np.int64)
    if len(frame) and frame.isna().all(axis=1).any():
        cells = source.read(dtype=str, na_filter=False)  # read NA as text, so that only truly empty rows are found
        empty = np.flatnonzero((cells == "").all(axis=1))
    headers, reordered_headers = find_repeated_headers(frame, source.column_names)
    titles = find_titles(frame, headers, source.num_rows_above_header)
    non_data_rows = titles | find_non_data_rows(frame.drop(index=[*headers, *titles]), empty, decimal)
    summary = find_summary_rows(frame.drop(index=[*empty, *headers, *non_data_rows]), decimal)
    if summary.is_certain:
        non_data_rows |= summary.text_by_position
    skip_rows = sorted([*empty.tolist(), *headers, *non_data_rows])
    if skip_rows:
        # Read the file again without the non-data rows, which made pandas parse integer columns as floats or text.
        frame = source.read(skip_rows=skip_rows)
    extra_columns = [name for name in frame if name.startswith(_EXTRA_COLUMN_PREFIX)]
    if frame[extra_columns].notna().any(axis=None):
        source.check_row_lengths()
    unused = [name for name in source.column_names if name.startswith("Unnamed: ") and frame[name].isna().all()]
    frame = frame.drop(columns=extra_columns + unused)
    typed = source.columns_with_user_dtype()
    has_codes = any(re.search(code, source.text) for code in _NUMERIC_CODE_PATTERNS)
    columns_with_nan = [name for name, column in frame.items() if column.dtype in ("str", "object") and column.hasnans]
    # pandas may have mistaken a real word for a missing value, such as NA for Namibia.
    if columns_with_nan and re.search(_NA_WORD_PATTERN, source.text):
        texts = reread_missing_cells(source, frame, columns_with_nan, skip_rows=skip_rows)
        frame.loc[texts.index, columns_with_nan] = texts
    lossy_columns = [
        name
        for name, column in frame.items()
        if name not in typed and _may_lose_digits(column, has_codes, decimal == ".")
    ]
    if lossy_columns:  # rereads the columns that may have lost digits, as unparsed text
        frame[lossy_columns] = source.read_columns_as_text(lossy_columns, skip_rows=skip_rows)
    float_columns = [name for name, column in frame.items() if name not in typed and column.dtype.kind == "f"]
    if float_columns and re.search(rb'\.\d+0[\s",;|]', source.text):
        for name, column in source.read_columns_as_text(float_columns, skip_rows=skip_rows).items():
            if differ_by_trailing_zeros("\n".join(column.dropna().unique())):
                frame[name] = column
    if non_data_rows:
        what = "a row that is" if len(non_data_rows) == 1 else f"{len(non_data_rows)} rows that are"
        notices.append(f"{source.file_name} is read without {what} no data: {_format_examples(non_data_rows.values())}")
    notices += _header_warnings(source, headers, reordered_headers)
    if summary.text_by_position and not summary.is_certain:
        notices.append(
            f"{source.describe_line(min(summary.text_by_position))} is read as data, but looks like a summary of the "
            f"rows above: {_format_examples(summary.text_by_position.values())}. If it is one, delete it"
        )
    elif notes := find_suspected_footnotes(frame, headers, set(empty.tolist())):
        notices.append(
            f"{source.describe_line(min(notes))} is read as data, but looks like the start of notes: "
            f"{_format_examples(notes.values())}. If these are notes, delete them"
        )
    return frame


def _header_warnings(source: CsvSource, repeated: Sequence[int], reordered: Sequence[int]) -> Iterator[str]:
    if repeated:
        what = "a repeated header" if len(repeated) == 1 else f"{len(repeated):,} repeated headers"
        yield f"{source.describe_line(repeated[0])} begins another table; the file is read without {what}"
    if reordered:
        yield (
            f"{source.describe_line(reordered[0])} has the header's names in another order, and is read as data. "
            "If it begins another table, that table's values are in the wrong columns: save it as a file of its own"
        )


def _format_examples(texts: Iterable[str]) -> str:
    quoted = [repr(text[:40]) for text in texts]
    return ", ".join(quoted[:3]) + ", ..." * (len(quoted) > 3)


def _may_lose_digits(column: Any, has_codes: bool, has_point: bool) -> bool:
    """True if pandas may have lost digits by reading texts as numbers: 007, 1.234 for 1234, or an ID above 2**53."""
    kind = column.dtype.kind
    if kind not in "iuf" or not len(column):
        return False
    return kind == "u" or has_codes or (kind == "f" and not has_point) or bool(column.abs().max() >= 2**53)
