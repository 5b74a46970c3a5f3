"""Gives paths the one form that machines exchange: with "/" between the parts, and on Windows a drive such as "C:".

All systems accept that form for their own paths, so it needs no conversion before a call. The functions are those of
``os.path`` that would return backslashes.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import os
import re
import sys
import unicodedata
from typing import TYPE_CHECKING

from paceline.system.operating_system import HAS_CASE_SENSITIVE_NAMES

if TYPE_CHECKING:
    from collections.abc import Iterable

    from _typeshed import StrPath

# Windows drops a final dot or space, reads ":" as a drive or a stream, and has devices in every directory.
_INVALID_ON_WINDOWS = re.compile(
    r'[\\:*?"<>|\x00-\x1f]|[. ](/|$)|(^|/)(con|prn|aux|nul|conin\$|conout\$|(com|lpt)[0-9¹²³]) *(\.|/|$)', re.IGNORECASE
)


def with_slashes(path: StrPath) -> str:
    text = os.fspath(path)
    if sys.platform == "win32":
        return (text[0].upper() + text[1:] if text[1:2] == ":" else text).replace("\\", "/")
    else:
        return text


def abspath(path: StrPath) -> str:
    return with_slashes(os.path.abspath(path))


def realpath(path: StrPath) -> str:
    return with_slashes(os.path.realpath(path))


def normpath(path: StrPath) -> str:
    return with_slashes(os.path.normpath(path))


def join_path(first: StrPath, *others: str) -> str:
    return with_slashes(os.path.join(first, *others))


def getcwd() -> str:
    return with_slashes(os.getcwd())


def relpath(path: StrPath, start: StrPath = os.curdir) -> str:
    """Returns the absolute path if it is on another drive than ``start``."""
    try:
        return with_slashes(os.path.relpath(path, start))
    except ValueError:
        return abspath(path)


def default_temp_directory() -> str:
    """Unlike ``tempfile.gettempdir``, creates no file, and does not fix its answer for the script."""
    return (os.environ.get("TEMP") or "~/AppData/Local/Temp") if sys.platform == "win32" else "/tmp"


def is_kernel_path(path: str) -> bool:
    return f"{path}/".startswith(("/proc/", "/sys/"))


def is_valid_name(name: str) -> bool:
    """False for a relative path of another machine that would mean something else here, such as ``..\\x``."""
    return sys.platform != "win32" or is_valid_on_windows(name)


def is_valid_on_windows(name: str) -> bool:
    return _INVALID_ON_WINDOWS.search(name) is None


def find_same_file(names: Iterable[str]) -> tuple[str, str] | None:
    """Returns two different names that this system takes for one, since it ignores case."""
    if HAS_CASE_SENSITIVE_NAMES:
        return None
    first_by_key: dict[str, str] = {}
    for name in names:
        first = first_by_key.setdefault(unicodedata.normalize("NFD", name).casefold(), name)
        if first != name:
            return first, name
    return None
