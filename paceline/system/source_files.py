"""Parses the source files of running code."""

from __future__ import annotations

import ast
import linecache
import threading
import warnings
from functools import cache

_lock = threading.RLock()


def parse_source_file(path: str) -> ast.Module:
    """Returns an empty module if the file is missing or no valid Python, as after an edit or for a notebook's cell.

    Every thread gets the same tree, since callers compare its nodes by identity."""
    with _lock:
        return _parse_cached(path)


@cache
def _parse_cached(path: str) -> ast.Module:
    try:
        with warnings.catch_warnings(action="ignore"):  # Python already showed these warnings when it compiled the file
            return ast.parse("".join(linecache.getlines(path)))
    except (SyntaxError, ValueError, RecursionError):
        return ast.Module([], [])
