"""Suppresses the ``print`` output of a restarted or resumed script while it replays epochs that are already done.

The script gets only one dummy batch in each replayed epoch, so the losses that it prints are meaningless.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from typing import Any, TextIO, cast

LEFT_OUT = "the script repeats finished epochs; what it prints there is left out"


class RepeatedOutput:
    """Replaces ``sys.stdout``, and drops the output while the script replays finished epochs. Is never uninstalled,
    because Python 3.11 crashes if ``sys.stdout`` changes during a ``print``. ``is_silenced``: also True while it
    replays single batches."""

    def __init__(self, is_silenced: Callable[[], bool], tell: Callable[[str], None]) -> None:
        self._stream, self._is_silenced, self._tell = sys.stdout, is_silenced, tell
        self._has_told = False
        sys.stdout = cast("TextIO", self)

    def write(self, text: str) -> int:
        if not self._is_silenced():
            return self._stream.write(text)
        if not self._has_told:
            self._has_told = True
            self._tell(LEFT_OUT)
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
