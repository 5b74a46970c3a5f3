"""Converts a column of texts to numbers or dates, if all texts are numbers, or dates in one format."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import product
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

_NUMBERS = {  # decimal mark -> pattern of a number
    mark: rf"[+-]?(([1-9]\d{{0,2}}([{other}]\d{{3}})+|\d+)?([{mark}]\d*)?|(\d+([{mark}]\d*)?|[{mark}]\d+)e[+-]?\d+"
    r"|inf(inity)?)"
    for mark, other in {".": ",", ",": "."}.items()
}
# Matches codes that look like numbers but must stay text: 007, 12E5 and +4930123456. Scientific notation as programs
# write it (1.2e+06, 1e3) does not match.
_CODE = r"^[+-]?0\d|^\d+E\d+$|^\+\d{7,}$"
_PLAIN = str.maketrans(
    "\uff10\uff11\uff12\uff13\uff14\uff15\uff16\uff17\uff18\uff19\uff0e\uff0c\uff0d\u2212", "0123456789.,--"
)
# Pattern of a currency symbol or code, or of a percent or per-mille sign.
SIGN = "[$\u20ac\u00a3\u00a5\u20b9%\u2030\u5143]|EUR|USD|GBP|CHF|CNY|JPY|PLN|kr|z\u0142|K\u010d"
_WITH_SIGN = re.compile(rf"([-+\u2212]?)\s*({SIGN})?\s*([-+\u2212]?\d[\d.,\s'\u2019]*?)\s*({SIGN})?")
_DATES = ["%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%d.%m.%y", "%d-%m-%Y", "%m-%d-%Y"]
_DATES += ["%d/%m/%Y", "%m/%d/%Y", "%d/%m/%y", "%m/%d/%y"]
_DATES += ["%d %b %Y", "%d %B %Y", "%d-%b-%Y", "%b %d, %Y", "%B %d, %Y"]
_HOURS = [" %H:%M", " %H:%M:%S", " %H:%M:%S.%f", " %I:%M %p", " %I:%M:%S %p"]
_TIMES = ["", *(hour + zone for hour in _HOURS for zone in ("", "%z"))]
_FIRST, _LAST = np.datetime64("0001-01-01"), np.datetime64("9999-12-31T23:59:59.999999")  # the range of datetime
_YEARS_AHEAD = 10  # two-digit years are accepted from 2000 up to 10 years from now; others are ambiguous


class AmbiguousValueError(ValueError):
    """Raised if a cell's text is ambiguous, such as 1,234 or 01/02/2024. ``fix``: how the user can resolve that."""

    def __init__(self, text: str, why: str, fix: str) -> None:
        super().__init__(text)
        self.text, self.why, self.fix = text, why, fix


def numbers(texts: Sequence[str], decimal: str, *, has_missing: bool) -> NDArray[Any] | None:
    """Parses the texts as an int64 or float64 array. Returns None if a text is not a number, or if a digit would be
    lost. Raises TwoWays if a text is ambiguous.

    ``decimal``: the decimal mark of the file, "." or ","; "" if unknown.
    """
    if texts and not re.fullmatch(
        r"[-+\d.,e\s'\u2019]+|[+-]?inf(inity)?|true|false", texts[0].translate(_PLAIN), re.IGNORECASE
    ):
        return None  # early exit if the first text is not a number: checking a million texts takes a second
    lines = "\n".join(texts)
    if _all("true|false", lines):
        lines = lines.lower().replace("true", "1").replace("false", "0")
    lines = _joined(lines)
    if "_" in lines or re.search(_CODE, lines, re.MULTILINE) or differ_by_last_zeros(lines):
        return None
    if decimal != "." or "," in lines:
        marks = [mark for mark in ".," if mark in (".", decimal or mark) and _all(_NUMBERS[mark], lines)]
        if len(marks) == 2 and not decimal and (unclear := re.search(r"^.*[.,].*$", lines, re.MULTILINE)):
            raise AmbiguousValueError(
                unclear[0],
                "the comma or point may separate decimals or thousands",
                "read_table(..., decimal=','), or decimal='.'",
            )
        if not marks:
            return None
        mark = decimal if decimal in marks else marks[0]
        lines = _with_point(lines, mark)
    found = np.array(lines.split("\n") if texts else [], object)
    try:
        if not texts or re.search(r"[^\d\n+-]", lines):
            return None if re.search(r"^[+-]?\d{16,}$", lines, re.MULTILINE) else found.astype(np.float64)
        whole = found.astype(np.int64)
    except (ValueError, OverflowError):
        return None
    if not has_missing:
        return whole
    return None if abs(whole).max() >= 2**53 else whole.astype(np.float64)


def differ_by_last_zeros(lines: str) -> bool:
    """True if two lines are the same number but for zeros at the end, as the versions 3.1 and 3.10 are."""
    if not re.search(r"\.\d+0$", lines, re.MULTILINE):
        return False
    fractions = set(re.findall(r"^\d+\.\d+$", lines, re.MULTILINE))
    return len({text.rstrip("0") for text in fractions}) < len(fractions)


def floats(texts: Sequence[str], decimal: str) -> NDArray[np.float64]:
    """Parses the texts as float64, including codes such as 007. A text that is not a number becomes NaN."""
    mark = decimal or "."
    lines = _joined("\n".join(without_sign(texts))).split("\n") if texts else []
    plain = [_with_point(line, mark) if re.fullmatch(_NUMBERS[mark], line, re.IGNORECASE) else "" for line in lines]
    values: NDArray[np.float64] = pd.to_numeric(pd.Series(plain, dtype=object), errors="coerce").to_numpy(np.float64)
    return values


def without_sign(texts: Sequence[str]) -> Sequence[str]:
    """Strips currency and percent symbols if all texts have the same symbol: $1,234.50 becomes 1,234.50, and 12 %
    becomes 12. Always turns parentheses into a minus sign: (2.00) becomes -2.00."""
    texts = [re.sub(r"^\((.+)\)$", r"-\1", text) for text in texts]
    found = [_WITH_SIGN.fullmatch(text) for text in texts if text]
    signs = {match and (match[2], match[4]) for match in found}
    if len(signs) != 1 or signs <= {None, (None, None)}:
        return texts
    return [_WITH_SIGN.sub(r"\1\3", text) for text in texts]


def dates(texts: Sequence[str], *, dayfirst: bool | None) -> NDArray[np.datetime64] | None:
    """Parses the texts as datetime64 in UTC. Returns None if the texts are not dates in one format. Raises TwoWays if
    ambiguous.

    ``dayfirst``: whether 01/02/2024 is in February; None if unknown.
    """
    first = texts[0]
    has_short_year = re.match(r"\d\d?[./]\d\d?[./]\d\d(\D|$)", first)
    if has_short_year and "." in first and not _all(r"\d\d\.\d\d\.\d\d( .*)?", "\n".join(texts)):
        return None  # a text such as 1.2.10 is a version number, not a date
    is_iso = re.match(r"\d{4}-\d\d-\d\d", first) and min(map(len, texts)) >= 10
    forms = ["ISO8601"] if is_iso else map("".join, product(_DATES, _TIMES))
    forms = [form for form in forms if pd.notna(pd.to_datetime(first, format=form, errors="coerce"))]
    column = pd.Series(texts)
    ways = [pd.to_datetime(column, format=form, errors="coerce", utc=True).dt.tz_localize(None) for form in forms]
    ways = [way for way in ways if way.notna().all()]
    if len(ways) == 2 and (ways[0] != ways[1]).any():
        if dayfirst is None:
            text = texts[int(np.argmax(ways[0] != ways[1]))]
            fix = "read_table(..., dayfirst=True), or dayfirst=False"
            raise AmbiguousValueError(text, "either the day or the month may come first", fix)
        ways = ways[:1] if dayfirst else ways[1:]  # ``_DATES`` lists the day-first format before the month-first one
    if not ways:
        return None
    if has_short_year:
        is_of_now = ways[0].dt.year.between(2000, pd.Timestamp.now().year + _YEARS_AHEAD)
        if not is_of_now.all():
            text = texts[int(is_of_now.argmin())]
            fix = "write years with four digits; if these are codes: read_table(..., dtype={column: str})"
            raise AmbiguousValueError(text, "the year may be in this century or the last", fix)
    moments: NDArray[np.datetime64] = ways[0].to_numpy("datetime64[us]", copy=True)
    far = (moments < _FIRST) | (moments > _LAST)
    if far.any():  # outside the years 1 to 9999 in UTC, such as 9999-12-31 23:59:59-05: drops the time zone
        moments[far] = [np.datetime64(re.sub(r"[+-]\d\d:?(\d\d)?$", "", text)) for text in column[far]]
    return moments


def _joined(lines: str) -> str:
    """Removes spaces and apostrophes that separate thousands (12 345 becomes 12345), and converts full-width digits to
    ASCII. Leaves 640 480 as it is, since it may be two numbers, unless another cell of the column shows that spaces
    separate thousands."""
    lines, marks = lines.translate(_PLAIN), "\u00a0\u202f'\u2019"
    if re.search(r"^[+-]?(\d\d?( \d{3})+([.,]\d*)?|\d{3}( \d{3})+[.,]\d+)$", lines, re.MULTILINE):
        marks += " "
    return re.sub(rf"(?<=\d)[{marks}](?=\d{{3}}(?!\d))", "", lines)


def _with_point(lines: str, mark: str) -> str:
    return lines.replace("," if mark == "." else ".", "").replace(mark, ".")


def _all(form: str, lines: str) -> bool:
    return not re.search(rf"^(?!(?:{form})$)", lines, re.MULTILINE | re.IGNORECASE)
