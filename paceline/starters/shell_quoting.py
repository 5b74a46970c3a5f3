"""Quotes a command for the login shell of another machine."""

from __future__ import annotations

import re
import shlex

# characters that quotes do not protect in every shell: csh expands "!", fish some backslashes
_UNLIKE_IN_QUOTES = re.compile(r"([!'\\])")


def in_any_shell(*words: str) -> str:
    """Returns a command for the login shell of another machine, which may be sh, csh or fish."""
    return " ".join(map(_quoted, words))


def _quoted(word: str) -> str:
    parts = _UNLIKE_IN_QUOTES.split(word)  # the parts at odd indices are the characters that need a backslash
    escaped = [f"\\{part}" if place % 2 else part and shlex.quote(part) for place, part in enumerate(parts)]
    return "".join(escaped) or "''"
