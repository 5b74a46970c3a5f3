"""Recognizes the notices of old runs, which have no ``subkind``, by their text.

The patterns match what released versions wrote. Do not change them when a message is reworded.
"""

from __future__ import annotations

import re

from paceline.events import KIND_BY_SUBKIND, Notice

_PATTERN_BY_SUBKIND = {
    "restart": r"^continues from",
    "takeover": r" is lost; .+ continues ",
    "server_replaced": r"^server .*takes its place$",
    "unwrapped": r"^warning: the script never called run\.wrap",
    "not_compared": r"^first step not compared: ",
}


def has_subkind(notice: Notice, subkind: str) -> bool:
    """True if a notice from the files of a run, of this or an earlier version, has this subkind."""
    if notice.subkind is not None:
        return notice.subkind == subkind
    pattern = _PATTERN_BY_SUBKIND.get(subkind)  # None for a notice that old versions did not write
    return notice.kind == KIND_BY_SUBKIND[subkind] and bool(pattern and re.search(pattern, notice.text))
