"""Delays the signal handlers of a worker's script until the current optimizer step is over.

A handler may end the script. If that happened during a step, the worker would have to be replaced. For the same reason,
a SIGTERM that stops the whole run lets each worker finish its step.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from paceline.system.spawn import PACKAGE_DIRECTORY

# Signals that SLURM can send shortly before it kills a job. Windows has neither.
SENT_BEFORE_THE_END = (signal.SIGUSR1, signal.SIGUSR2) if hasattr(signal, "SIGUSR1") else ()

_ALONE_S = 3.0  # seconds to wait after a SIGTERM to see if the whole run is stopping; if not, the worker exits

# Folders of paceline whose code calls the user's script. If any other paceline file is on the call stack, an optimizer
# step may be in progress.
_CALLERS = tuple(str(PACKAGE_DIRECTORY / name) for name in ("core/launcher", "core/process", "examples"))
_handlers: dict[int, Callable[[int, FrameType | None], Any]] = {}  # signal -> handler of the script
_late: list[int] = []  # signals that arrived during a step


class SigtermHandler:
    """Handles SIGTERM in a worker. If the whole run is being stopped, as by systemd or a job scheduler, the worker
    ignores the signal and finishes its step. A SIGTERM sent to this worker alone ends it.
    """

    def __init__(self, is_stopping: Callable[[], bool]) -> None:
        self._is_stopping, self._worker = is_stopping, os.getpid()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        until_s = time.monotonic() + _ALONE_S
        while os.getpid() == self._worker and time.monotonic() < until_s:  # processes forked by the script end at once
            if self._is_stopping():
                return
            time.sleep(0.01)
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)


def keep_handlers() -> None:
    """Replaces ``signal.signal``, so that handlers that the script sets are called between steps."""
    set_handler, get_handler = signal.signal, signal.getsignal

    def replaced_signal(signalnum: int, handler: Any) -> Any:
        is_held = callable(handler) and signalnum in SENT_BEFORE_THE_END
        before = set_handler(signalnum, _come if is_held else handler)
        before = _handlers.pop(signalnum, _shown(before))
        if callable(handler):
            _handlers[signalnum] = handler
        return before

    def replaced_getsignal(signalnum: int) -> Any:
        return _handlers.get(signalnum) or _shown(get_handler(signalnum))

    signal.signal, signal.getsignal = replaced_signal, replaced_getsignal


def _shown(handler: Any) -> Any:
    return signal.SIG_DFL if isinstance(handler, SigtermHandler) else handler


def call_handler(number: int, frame: FrameType | None = None) -> None:
    if number in _handlers:
        _handlers[number](number, frame)


def call_late_handlers() -> None:
    """Calls the handlers of signals that arrived during the last step."""
    while _late:
        call_handler(_late.pop(0))


def _come(number: int, frame: FrameType | None) -> None:
    """Calls the script's handler now, or after the step if a signal arrives during a step."""
    above = frame
    while above is not None:
        file = above.f_code.co_filename
        if file.startswith(str(PACKAGE_DIRECTORY)) and not file.startswith(_CALLERS):
            _late.append(number)
            return
        above = above.f_back
    call_handler(number, frame)
