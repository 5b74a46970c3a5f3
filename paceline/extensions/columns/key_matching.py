"""Finds the values of one table's column in another table, even if types or spellings differ."""

from __future__ import annotations

import heapq
import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paceline.extensions.columns.tables.dictionary_encoding import Distinct, format_number, in_utc, microseconds

_DATE = re.compile(
    r"(?:(?P<a>\d{1,4})(?P<mark>[/.-])(?P<b>\d{1,2})(?P=mark)(?P<c>\d{1,4})"
    r"|(?P<day>\d{1,2})[ -]?(?P<month>[A-Za-z]{3,9})\.?,?[ -](?P<year>\d{4})"
    r"|(?P<month2>[A-Za-z]{3,9})\.? (?P<day2>\d{1,2}),? (?P<year2>\d{4}))"
    r"(?:(?:T|,? +)(?P<time>\d{1,2}:\d\d(?::\d\d(?:[.,]\d{1,9})?)?)"
    r" ?(?P<half>[AaPp][Mm])? ?(?P<zone>Z|[+-]\d\d:?\d\d)?)?"
)
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")


@dataclass(frozen=True)
class Match:
    places: NDArray[np.int64]  # for each distinct value, the index of the equal value in the other table; -1 if none
    told: str  # a message to the user if types or spellings differ, or if no value matched; else ""


def match_values(mine: Distinct, theirs: Distinct, column: str, name: str) -> Match:
    """Looks up each value of the column ``mine`` in another table's column ``theirs``. Compares first exactly, then as
    texts, numbers or times.

    Skips a comparison that makes two values of ``theirs`` equal: if "007" and "7" both occur, neither is read as a
    number. ``column`` and ``name`` name the column and the other table in messages.
    """
    places = np.full(len(mine.values), -1, np.int64)
    if not mine.values or not theirs.values:
        return Match(places, "")
    told = []
    for reading, read in _readings(mine, theirs):
        left, here = np.flatnonzero(places < 0), read(mine)
        if read in (_as_numbers, _as_times) and all(isinstance(here[at], str) for at in left.tolist()):
            continue  # no unmatched value is a number or a time, so skips the slow conversion of the other table
        position = {value: at for at, value in enumerate(read(theirs))}
        if len(position) < len(theirs.values):
            continue
        places[left] = [position.get(here[at], -1) for at in left.tolist()]
        new = left[places[left] >= 0]
        if len(new) and (reading or mine.kind != theirs.kind):
            example = f"{shown(mine, int(new[0]))} here is {shown(theirs, int(places[new[0]]))} there"
            told.append(f"{_difference(mine, theirs, column, name)} and was compared {reading}: {example}.")
        if (places >= 0).all():
            break
    if (places < 0).all():
        some, other = (", ".join(shown(side, at) for at in _smallest(side)) for side in (mine, theirs))
        told.append(f"{column} has no value in common with {name}: {some} here, {other} there.")
    return Match(places, " ".join(told))


def shown(column: Distinct, place: int) -> str:
    if place < 0:
        return "(missing)"
    value = column.values[place]
    if column.kind == "times":
        return time_text(value)
    return f'"{value[:40]}{"..." * (len(value) > 40)}"' if column.kind == "text" else str(value)


def _smallest(column: Distinct) -> list[int]:
    """Returns the indices of the column's two smallest values, as examples for a message. Showing the first two values
    instead would reveal the row order of another data owner's table."""
    return heapq.nsmallest(2, range(len(column.values)), key=column.values.__getitem__)


def time_text(moment: int) -> str:
    """Returns the shortest text for microseconds since 1970: 2024-01-31 05:00, or 2024-01-31 at midnight."""
    return str(np.datetime_as_string(np.datetime64(moment, "us"), unit="auto")).replace("T", " ")


def folded(text: str) -> str:
    return "".join(text.split()).casefold()


def _readings(mine: Distinct, theirs: Distinct) -> list[tuple[str, Callable[[Distinct], list[Any]]]]:
    """Returns the conversions under which the two columns are compared, the strictest first. Each is a pair:
    (description for the user, function that converts a column's values)."""
    kinds = {mine.kind, theirs.kind}
    if kinds == {"text"}:
        loose = ("without letter case and spaces", lambda column: [folded(value) for value in column.values])
        return [("", _as_they_are), loose, ("as numbers", _as_numbers), ("as times", _as_times)]
    if "times" in kinds and len(kinds) > 1:  # a number is never equal to a time
        return [("as times", _as_times)] if "text" in kinds else []
    if "text" in kinds:
        as_text = ("as text", lambda column: [format_number(value) for value in column.values])
        return [("as numbers", _as_numbers), as_text]
    return [("as numbers" if len(kinds) > 1 else "", _as_they_are)]


def _difference(mine: Distinct, theirs: Distinct, column: str, name: str) -> str:
    if mine.kind == theirs.kind:
        return f"{column} is spelled differently in {name}"
    return f"{column} holds {mine.kind} here and {theirs.kind} in {name}"


def _as_they_are(column: Distinct) -> list[Any]:
    return column.values


def _as_numbers(column: Distinct) -> list[Any]:
    if column.kind != "text":
        return column.values
    return [value if (read := number(value)) is None else read for value in column.values]


def _as_times(column: Distinct) -> list[Any]:
    if column.kind != "text":
        return column.values
    moments = times([value.strip() for value in column.values])
    return [value if moment is None else moment for moment, value in zip(moments, column.values, strict=True)]


# --- numbers and dates in texts ---


def number(text: str) -> int | float | None:
    """Returns the number that the text spells, or None. "007" is 7; "nan" and "1_000" are not numbers."""
    if "_" in text:
        return None
    try:
        return int(text)
    except ValueError:
        pass
    try:
        value = float(text)
    except ValueError:
        return None
    return value if math.isfinite(value) else None


def times(texts: Sequence[str]) -> list[int | None]:
    """Returns microseconds since 1970 in UTC for each text; None if it is not a date. Times without a zone are UTC.

    An ambiguous date such as 01/02/2024 gives None, unless another text shows whether the day or the month comes first.
    """
    try:
        found: list[datetime | None] = [_iso(text) for text in texts]
    except ValueError:
        matches = [_DATE.fullmatch(text) for text in texts]
        first = _first_part(matches)
        found = [_moment(match, first) if match else None for match in matches]
    known = iter(microseconds([moment for moment in found if moment]))
    return [next(known) if moment else None for moment in found]


def _iso(text: str) -> datetime:
    if len(text) < 10 or text[4] != "-":  # ``fromisoformat`` would read 20240131 as a date; treat it as a number
        raise ValueError(text)
    return in_utc(datetime.fromisoformat(text))


def _is_short(match: re.Match[str]) -> bool:
    """True if the date begins with the day or month (31/01/2024); False if with the year (2024/01/31)."""
    return match["a"] is not None and len(match["a"]) < 3


def _first_part(found: Sequence[re.Match[str] | None]) -> str:
    """Returns which part comes first in dates like 31/01/2024: "day" or "month". Returns "" if no text shows this."""
    short = [match for match in found if match and _is_short(match)]
    if any(match["mark"] == "." or int(match["a"]) > 12 for match in short):
        return "day"  # in dates with dots, such as 31.01.2024, the day comes first
    return "month" if any(int(match["b"]) > 12 for match in short) else ""


def _moment(match: re.Match[str], first: str) -> datetime | None:
    if match["a"] is None:
        name = (match["month"] or match["month2"])[:3].lower()
        month = _MONTHS.index(name) + 1 if name in _MONTHS else 0
        year, day = int(match["year"] or match["year2"]), int(match["day"] or match["day2"])
    elif not _is_short(match):
        year, month, day = (int(match[part]) for part in "abc")
    elif first or match["a"] == match["b"]:
        year, month, day = int(match["c"]), int(match["b"]), int(match["a"])
        month, day = (day, month) if first == "month" else (month, day)
    else:
        return None
    hour, _, rest = (match["time"] or "00:00").partition(":")
    if match["half"]:
        hour = str(int(hour) % 12 + 12 * (match["half"].lower() == "pm"))
    zone = match["zone"] or ""
    try:
        return in_utc(datetime.fromisoformat(f"{year:04}-{month:02}-{day:02}T{hour:0>2}:{rest}{zone}"))
    except ValueError:
        return None  # not a date, such as 31 February
