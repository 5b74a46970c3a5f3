"""Quotes the commands in messages, so that users can paste them into this system's shells."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterable


def quote_word(word: str) -> str:
    """On Windows, uses double quotes, which both cmd and PowerShell understand."""
    if sys.platform == "win32":
        return word if re.fullmatch(r"[\w+=:./\\~-]+", word) else '"' + word.replace('"', '""') + '"'
    else:
        return shlex.quote(word)


def join_words(words: Iterable[str]) -> str:
    return " ".join(map(quote_word, words))
