"""Reads the rows of a CSV text with pandas. Keeps a column as text if pandas would lose data in it, such as the zeros
of 007 or the country code NA."""

from __future__ import annotations

import csv
import io
import re
import warnings
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

import numpy as np
import pandas as pd

from paceline.errors import ConfigError
from paceline.extensions.columns.tables.non_data_rows import no_data
from paceline.extensions.columns.tables.type_inference import differ_by_last_zeros

_SURPLUS = "\0"  # name prefix of the temporary columns that catch fields beyond the header's last column
# Regular expressions for codes that pandas would read as numbers: 007, 12E5 and +4930123456. Searching for one
# expression that covers all three takes several times as long.
_CODES = (rb'0(?<=[\s",;|]0)\d[\d.]*[\s",;|]', rb'E\d+[\s",;|]', rb'\+\d{7,}[\s",;|]')
_NOTHING = rb'[\s",;|](NA|NULL|null|None|NaN|nan)[\s",;|]'  # matches cells that may be a missing value or a real word


@dataclass(frozen=True)
class TextRows:
    text: bytes
    sep: str
    names: list[str]
    above: int  # the number of rows above the header
    how: dict[str, Any]  # options for ``pandas.read_csv``
    source: str
    surplus: int = 1  # how many more fields than the header a row may have

    def typed(self) -> set[str]:
        """Returns the columns whose type the user has chosen."""
        dtype = self.how.get("dtype")
        return set() if dtype is None else set(dtype) if isinstance(dtype, dict) else set(self.names)

    def read(self, *, without: Sequence[int] = (), **more: Any) -> Any:
        """Reads the rows below the header. The data frame's index has the rows' positions in the file. ``without``:
        positions of rows to leave out. Raises ConfigError."""
        first = self.above + 1
        names = [*self.names, *(f"{_SURPLUS}{at}" for at in range(self.surplus))]
        options = {"sep": self.sep, "names": names, "header": None, "index_col": False}
        options |= {"skipinitialspace": True, "skip_blank_lines": False, "low_memory": False, **self.how, **more}
        if pd.__version__.startswith("3.0."):
            options["float_precision"] = "round_trip"  # pandas after 3.0 reads floats exactly without this option
        skipped = [*range(first), *(first + place for place in without)]
        try:
            # Raises an error if pandas would drop the extra fields of a row.
            with warnings.catch_warnings(action="error", category=pd.errors.ParserWarning):
                frame = pd.read_csv(io.BytesIO(self.text), skiprows=skipped, **options)
        except pd.errors.EmptyDataError:
            return pd.DataFrame(columns=options["names"], dtype=object)
        except (pd.errors.ParserError, pd.errors.ParserWarning):
            surplus = self.check_lengths()
            if surplus <= self.surplus:
                raise
            return replace(self, surplus=surplus).read(without=without, **more)
        if without:
            frame.index = np.delete(np.arange(len(frame) + len(without)), without)
        return frame

    def read_texts(self, names: list[str], *, without: Sequence[int]) -> Any:
        """Reads the columns ``names`` as unparsed text. Only empty cells and the user's ``na_values`` count as
        missing."""
        width = len(self.names) + self.surplus
        # A dummy row of full width: with ``usecols``, pandas refuses more column names than the longest row has fields.
        last = self.sep.join(['""'] * width) + "\n"
        rows = replace(self, text=self.text + last.encode())
        return rows.read(without=without, usecols=names, dtype=str, keep_default_na=False).iloc[:-1]

    def check_lengths(self) -> int:
        """Raises ConfigError if a row has more fields than the header. Additional empty fields are allowed: returns
        their number."""
        rows, surplus = csv.reader(io.StringIO(self.text.decode(errors="replace"), newline=""), delimiter=self.sep), 0
        for row in islice(rows, self.above + 1, None):
            if any(row[len(self.names) :]):
                has = f"has {len(row)} fields, and the header has {len(self.names)}"
                raise ConfigError(f"line {rows.line_num:,} of {self.source} {has}")
            surplus = max(surplus, len(row) - len(self.names))
        return surplus


def read_gaps(rows: TextRows, frame: Any, names: list[str], *, without: Sequence[int]) -> Any:
    """Rereads the columns ``names`` as unparsed text. The result covers at least the rows in which ``frame`` has a
    missing value in these columns."""
    if b'"' in rows.text:  # a quoted cell may span lines, so rows cannot be picked by line number
        return rows.read_texts(names, without=without)
    places, lines = frame.index[frame[names].isna().any(axis=1)], rows.text.splitlines(keepends=True)
    few = b"".join(lines[rows.above + 1 + place] for place in places)
    return replace(rows, text=few, above=-1).read_texts(names, without=()).set_index(places)


def read_frame(rows: TextRows, decimal: str, told: list[str]) -> Any:
    """Reads the rows into a data frame. A column stays text if pandas could misread it as numbers.

    ``decimal``: the decimal mark, "" if unknown. If rows of units, totals or notes are left out, a warning is appended
    to ``told``.
    """
    frame, empty = rows.read(), np.array([], np.int64)
    if len(frame) and frame.isna().all(axis=1).any():
        cells = rows.read(dtype=str, na_filter=False)  # reads NA as text, to find only the rows that are empty
        empty = np.flatnonzero((cells == "").all(axis=1))
    others = no_data(frame, empty, decimal)
    without = sorted([*empty.tolist(), *others])
    if without:
        frame = rows.read(without=without)  # rereads: empty and non-data rows had turned integers into floats or text
    surplus = [name for name in frame if name.startswith(_SURPLUS)]
    if frame[surplus].notna().any(axis=None):
        rows.check_lengths()
    unused = [name for name in rows.names if name.startswith("Unnamed: ") and frame[name].isna().all()]
    frame = frame.drop(columns=surplus + unused)
    typed = rows.typed()
    has_codes = any(re.search(code, rows.text) for code in _CODES)
    with_gaps = [name for name, column in frame.items() if column.dtype in ("str", "object") and column.hasnans]
    if with_gaps and re.search(_NOTHING, rows.text):  # pandas may have taken a word for a missing value: NA for Namibia
        texts = read_gaps(rows, frame, with_gaps, without=without)
        frame.loc[texts.index, with_gaps] = texts
    doubtful = [
        name
        for name, column in frame.items()
        if name not in typed and _may_lose_digits(column, has_codes, decimal == ".")
    ]
    if doubtful:  # rereads the columns that may have lost digits, as unparsed text
        frame[doubtful] = rows.read_texts(doubtful, without=without)
    fractions = [name for name, column in frame.items() if name not in typed and column.dtype.kind == "f"]
    if fractions and re.search(rb'\.\d+0[\s",;|]', rows.text):
        for name, column in rows.read_texts(fractions, without=without).items():
            if differ_by_last_zeros("\n".join(column.dropna().unique())):
                frame[name] = column
    if others:
        what = "a row that is" if len(others) == 1 else f"{len(others)} rows that are"
        told.append(f"{rows.source} is read without {what} no data: {_listed(others.values())}")
    return frame


def _listed(texts: Iterable[str]) -> str:
    shown = [repr(text[:40]) for text in texts]
    return ", ".join(shown[:3]) + ", ..." * (len(shown) > 3)


def _may_lose_digits(column: Any, has_codes: bool, has_point: bool) -> bool:
    """True if pandas may have lost digits by reading texts as numbers: 007, 1.234 for 1234, or an ID above 2**53."""
    kind = column.dtype.kind
    if kind not in "iuf" or not len(column):
        return False
    return kind == "u" or has_codes or (kind == "f" and not has_point) or bool(column.abs().max() >= 2**53)
