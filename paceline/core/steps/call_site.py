"""Finds the line of the script that has called paceline."""

from __future__ import annotations

import sys
import zlib
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import FrameType
from typing import cast

import torch

from paceline.core.process.context import Context
from paceline.protocol import messages
from paceline.system.spawn import PACKAGE_DIRECTORY

_NOT_SCRIPTS = (str(PACKAGE_DIRECTORY), str(Path(torch.__file__).parent), "<frozen")
_EXAMPLES = str(PACKAGE_DIRECTORY / "examples")  # these files are scripts, although they lie in the package
_FRAMES = 4  # stack frames hashed to identify a call site; several, so that callers of one helper function differ
# Paceline function -> its name in messages to the user.
_CALLS = {"step": "optimizer.step", "one_pass": "the end of the epoch"}


@cache
def _is_script(file: str) -> bool:
    return not file.startswith(_NOT_SCRIPTS) or file.startswith(_EXAMPLES)


def script_place() -> tuple[int, str]:
    """Returns the script's current line: as an ID that is the same on all workers, and as text, such as
    ``train.py:41``. The text is "" if no script runs."""
    return _named(_calls()[1])


def waits_in() -> str:
    """Returns the call in which the script waits: ``run.sum at train.py:41``, or "" if no script runs."""
    called, lines = _calls()
    name = _CALLS.get(called.rpartition(".")[2], called.replace("Run.", "run."))
    return f"{name} at {_named(lines)[1]}" if lines else ""


def _calls() -> tuple[str, tuple[tuple[str, int], ...]]:
    """Returns the name of the paceline function that the script has called, and the script's lines, innermost first."""
    called, lines, frame = "", list[tuple[str, int]](), cast("FrameType | None", sys._getframe(1))
    while frame is not None and len(lines) < _FRAMES:
        if _is_script(file := frame.f_code.co_filename):
            lines.append((file, frame.f_lineno))
        elif lines:
            break
        elif file.startswith(str(PACKAGE_DIRECTORY)):
            called = frame.f_code.co_qualname
        frame = frame.f_back
    return called, tuple(lines)


def tell_where_asked(context: Context, script_waits_in: Callable[[], str] = waits_in) -> None:
    """Makes this worker report the script line at which it waits to the launcher, when ``run_state.notify_all()`` wakes
    it."""
    run_state, hear, told = context.run_state, context.run_state.on_alarm, [""]

    def on_alarm(ask: Callable[[], object]) -> None:
        if (place := script_waits_in()) != told[0]:
            told[0] = place
            context.channel.send(messages.BlockedAt(place))
        hear(ask)

    run_state.on_alarm = on_alarm


@cache
def _named(lines: tuple[tuple[str, int], ...]) -> tuple[int, str]:
    names = [f"{Path(file).name}:{line}" for file, line in lines]
    return zlib.crc32(" ".join(names).encode()), names[0] if names else ""
