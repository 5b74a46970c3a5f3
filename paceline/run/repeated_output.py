"""Suppresses the ``print`` output and ``torch.save`` overwrites of a restarted or resumed script while it replays
epochs that are already done.

The script gets only one dummy batch in each replayed epoch, so the losses that it prints are meaningless. The weights
that it saves there would overwrite those of the best epoch.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable
from functools import wraps
from typing import Any, TextIO, cast

import torch

LEFT_OUT = "the script repeats finished epochs; what it prints there is left out"


class RepeatedOutput:
    """Replaces ``sys.stdout``, and drops the output while the script replays finished epochs. Is never uninstalled,
    because Python 3.11 crashes if ``sys.stdout`` changes during a ``print``."""

    def __init__(self, is_repeating: Callable[[], bool], tell: Callable[[str], None]) -> None:
        self._stream, self._is_repeating, self._tell = sys.stdout, is_repeating, tell
        self._has_told = False
        sys.stdout = cast("TextIO", self)
        _keep_saved_files(is_repeating)

    def write(self, text: str) -> int:
        if not self._is_repeating():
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


def _keep_saved_files(is_repeating: Callable[[], bool]) -> None:
    """Patches ``torch.save`` so that it does not overwrite existing files while the script replays finished epochs. It
    still creates missing files: a script that has moved to another machine may need to load them."""
    save = torch.save  # noqa: TID251  # wraps the function that the user's script calls

    @wraps(save)
    def save_new(obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
        if not (is_repeating() and isinstance(f, str | os.PathLike) and os.path.isfile(f)):
            save(obj, f, *args, **kwargs)

    torch.save = save_new  # noqa: TID251
