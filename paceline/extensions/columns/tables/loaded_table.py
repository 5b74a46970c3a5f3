"""A table in memory. A column becomes a numpy array when it is first used."""

from __future__ import annotations

import re
import unicodedata
import warnings
from collections.abc import Collection, Sequence
from difflib import get_close_matches
from itertools import compress
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from paceline.errors import ConfigError
from paceline.extensions.columns.tables.column_scaling import Scaling, fit
from paceline.extensions.columns.tables.type_inference import AmbiguousValueError, dates, floats, numbers, without_sign

_ERRORS = {"#n/a", "#div/0!", "#value!", "#ref!", "#name?", "#num!", "#null!"}  # Excel's error values, in lower case
_MISSING = {"", "n/a", "<na>", *_ERRORS}
# These texts mark a missing value in columns of numbers, dates or codes, but not in columns of words.
_WORDS = {"na", "nan", "null", "none"}
_LONG = 200  # columns with longer texts get dtype object, as numpy would pad all texts to the longest one


class Table:
    """A table in memory. ``table["Time Hour"]``, ``table["time_hour"]`` and ``table.time_hour`` are the same column.

    A column is int64, float64 with NaN for missing values, datetime64 in UTC, or text with "" for missing values. Empty
    cells, N/A and Excel's errors are missing values. So are NA, null, None and NaN, except in a column of words, where
    NA may be Namibia. Numbers stay text if a digit would be lost, as in 007. Texts true and false become 1 and 0.
    """

    _unclear: Sequence[str] = ()  # columns for which ``decimal`` may not hold; a table that 0.2.0 pickled has none

    def __init__(
        self,
        frame: Any,  # a data frame of pandas
        source: str = "the table",  # the name of the file, for messages
        *,
        decimal: str = ".",  # the decimal mark, "." or ","; "" if unknown
        first_line: int = 1,  # the line in the file at which the first row begins
        typed: Collection[str] = (),  # columns whose type the user has chosen
        dayfirst: bool | None = None,  # whether 01/02/2024 is in February; None if unknown
    ) -> None:
        self._frame, self._source, self._decimal, self._first_line = frame, source, decimal, first_line
        self._unread: dict[str, str] = frame.attrs.get("unread", {})  # skipped column's name -> its unsupported type
        self._unclear = frame.attrs.get("unclear", [])
        self._kept, self._dayfirst = set(typed), dayfirst
        self._columns: dict[str, NDArray[Any]] = {}
        self.names: list[str] = [str(name) for name in frame] + list(self._unread)

    def __len__(self) -> int:
        return len(self._frame)

    def __getitem__(self, name: str) -> NDArray[Any]:
        found = self._named(name)
        if found not in self._columns:
            self._columns[found] = self._column(found)
        return self._columns[found]

    def __getattr__(self, name: str) -> NDArray[Any]:
        if name.startswith("_"):  # pickle and copy ask for ``__setstate__`` while the table has no attributes yet
            raise AttributeError(name)
        if self._find(name) is None:
            raise AttributeError(f"the table has no column {name!r}; it has {', '.join(self.names[:30])}")
        return self[name]

    def fit(self, *names: str, categories: Sequence[str] = (), rows: NDArray[np.bool_] | None = None) -> Scaling:
        """Returns a function that converts these columns to model inputs, also in later tables: ``scaling(table)``.

        ``names``: columns of numbers. ``categories``: columns of texts or codes. ``rows``: a boolean mask of the rows
        to fit the scaling to, such as the training rows. Raises ConfigError.
        """
        return fit(self, names, categories, rows)

    def numbers(self, *names: str, fit: NDArray[np.bool_] | None = None) -> NDArray[np.float32]:
        """Returns columns of numbers as float32 [rows, inputs], with mean 0 and standard deviation 1 over the rows of
        the boolean mask ``fit``.

        Missing values become 0. For each column with missing values, a 0/1 input at the end marks them. To convert
        later tables in the same way, use ``Table.fit``.
        """
        return self.fit(*names, rows=fit)(self)

    def floats(self, name: str) -> NDArray[np.float64]:
        """Returns a column of numbers as float64. Raises ConfigError if a cell is not a number."""
        column, found = self[name], self._named(name)
        if column.dtype.kind in "iuf":
            return column.astype(np.float64)
        if column.dtype.kind == "M":
            raise ConfigError(f"column {found!r} of {self._source} holds times, not numbers")
        texts, places = _without(_MISSING | _WORDS, *self._distinct(found))
        plain = list(without_sign(texts))
        amounts = None if plain == texts else self._values(found, plain, places)
        values = floats(texts, self._decimal) if amounts is None else amounts.astype(np.float64)
        odd = np.append(np.isnan(values), False)[places]
        if odd.any():
            raise self._error(found, odd, "is no number", fix=self._advice(found, texts))
        return np.append(values, np.nan)[places]

    def texts(self, name: str, *, known: Collection[str] = ()) -> tuple[list[str], NDArray[np.int64]]:
        """Returns a column's distinct texts, and for each row the index of its text, -1 if the row has none.

        ``known``: texts that never count as missing, such as a known category named "NA".
        """
        return _words(*self._distinct(self._named(name)), known)

    def _distinct(self, name: str) -> tuple[list[str], NDArray[np.int64]]:
        """Converts a column's cells to texts. Returns the distinct texts, and for each row the index of its text: -1 if
        the cell is missing."""
        column = self._frame[name]
        if column.dtype != "str":
            column = column.convert_dtypes().astype(object).map(str, na_action="ignore")
        places, found = pd.factorize(column)
        return [text.strip() for text in found], places

    def line(self, row: int) -> int:
        """Returns the number of the line in the file at which a row begins. A cell may have several lines."""
        above = self._frame.iloc[:row].map(lambda cell: str(cell).count("\n"))
        return int(self._first_line + self._frame.index[row] + above.to_numpy().sum())

    def _find(self, name: str) -> str | None:
        """Returns the name of the column that matches ``name``, or None. Without an exact match, ignores letter case,
        spaces and punctuation."""
        if name in self.names:
            return name
        alike = [known for known in self.names if _plain(known) == _plain(name)]
        return alike[0] if len(alike) == 1 else None

    def _named(self, name: str) -> str:
        found = self._find(name)
        if found is None:
            close = get_close_matches(name, self.names, n=1)
            raise ConfigError(
                f"{self._source} has no column {name!r}",
                why=f"its columns are {', '.join(self.names[:30])}",
                meant=(name, close[0]) if close else None,
            )
        if found in self._unread:
            raise ConfigError(
                f"column {found!r} of {self._source} is of type {self._unread[found]}",
                why="a table gives numbers, texts and times",
                fix="save the values that you need as separate columns",
            )
        return found

    def _column(self, name: str) -> NDArray[Any]:
        stored = self._frame[name]
        kind = stored.dtype.kind
        if kind == "M":
            moments: NDArray[Any] = pd.to_datetime(stored, utc=True).dt.tz_localize(None).to_numpy("datetime64[us]")
            return moments
        if kind == "f" or (kind in "ib" and not stored.hasnans):
            column: NDArray[Any] = stored.to_numpy(np.float64 if kind == "f" else np.int64, na_value=np.nan)
            return column
        cells = self._distinct(name)
        texts, places = _without(_MISSING | _WORDS, *cells)
        values = None if name in self._kept else self._values(name, texts, places)
        if values is None:
            texts, places = _words(*cells)
            values = np.array(texts, object if max(map(len, texts), default=0) > _LONG else str)
        missing = {"i": 0, "f": np.nan, "M": np.datetime64("NaT")}.get(values.dtype.kind, "")
        return np.append(values, np.array([missing], values.dtype))[places]

    def _values(self, name: str, texts: list[str], places: NDArray[np.int64]) -> NDArray[Any] | None:
        """Converts texts to numbers or times. Returns None if they are neither."""
        try:
            decimal = "" if name in self._unclear else self._decimal
            if (found := numbers(texts, decimal, has_missing=bool((places < 0).any()))) is not None:
                return found
            moments = dates(texts, dayfirst=self._dayfirst)
        except AmbiguousValueError as unclear:
            row = places == next(at for at, text in enumerate(texts) if text == unclear.text)
            raise self._error(name, row, "can be read in two ways", why=unclear.why, fix=unclear.fix) from None
        if moments is not None and self._dayfirst is None and re.fullmatch(r"\d\d\.\d\d\.\d\d", texts[0]):
            what = f"values such as {texts[0]!r} in column {name!r} of {self._source} are read as dates"
            fix = f"If they are codes: read_table(..., dtype={{{name!r}: str}}); if dates: dayfirst=True"
            warnings.warn(f"{what}. {fix}", stacklevel=4)
        return moments

    def _advice(self, name: str, texts: list[str]) -> str:
        """Returns a suggested fix for the error message about a column whose cells cannot all be read as numbers."""
        for option, mark in (("", self._decimal), ("decimal=',', ", ","), ("decimal='.', ", ".")):
            wrong = [text for text, value in zip(texts, floats(texts, mark), strict=True) if np.isnan(value)]
            if len(wrong) <= min(5, len(texts) - 1) and not re.search(r"[=\d]", "".join(wrong)):
                missing = f"na_values={wrong}" if wrong else ""
                return f"read_table(..., {(option + missing).removesuffix(', ')})"
        wrong = [text for text, value in zip(texts, floats(texts, self._decimal), strict=True) if np.isnan(value)]
        if all(text.startswith("=") for text in wrong):
            return "open the workbook in Excel or LibreOffice, and save it: its formulas have no results yet"
        if all(re.fullmatch(r"\d{3}( \d{3})+", text) for text in wrong):
            return "read_table(..., thousands=' ')"
        return f"correct it in the file, or name the column as one of categories: fit(..., categories=[{name!r}])"

    def _error(self, name: str, rows: NDArray[np.bool_], what: str, *, why: str = "", fix: str = "") -> ConfigError:
        row = int(np.argmax(rows))
        cell = str(self._frame[name].iloc[row]).strip()
        return ConfigError(
            f"{cell!r} in column {name!r} {what} ({self._source}, line {self.line(row):,})", why=why, fix=fix
        )


def _words(
    texts: list[str], places: NDArray[np.int64], known: Collection[str] = ()
) -> tuple[list[str], NDArray[np.int64]]:
    """Removes missing values from a text column's distinct ``texts``, and updates the row indices ``places``. NA, null,
    None and NaN count as missing only if all other texts contain a digit."""
    are_codes = all(re.search(r"\d", text) for text in texts if text.lower() not in _MISSING | _WORDS)
    texts, places = _without(_MISSING | _WORDS if are_codes else _MISSING, texts, places, known)
    return [text.replace("\u00a0", " ") for text in texts], places  # text from web pages has no-break spaces


def _without(
    missing: Collection[str], texts: list[str], places: NDArray[np.int64], known: Collection[str] = ()
) -> tuple[list[str], NDArray[np.int64]]:
    is_there = np.array([text in known or text.lower() not in missing for text in texts] + [False])
    return list(compress(texts, is_there)), np.where(is_there, is_there.cumsum() - 1, -1)[places]


def _plain(name: str) -> str:
    return re.sub(r"[\W_]+", "", unicodedata.normalize("NFKC", name).casefold())
