"""Warns if the script reads ``p.grad`` after ``optimizer.step()``: it holds one worker's gradient, not the average.

Pruning scripts do that, for example. Worker 0 intercepts reads of ``p.grad`` from Python, from its first step until the
warning.
"""

from __future__ import annotations

import linecache
import re
import sys
import threading
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

from torch import Tensor, nn

from paceline.errors import warning

_READ = warning(
    "the script reads gradients after optimizer.step(), where each worker has only its own",
    why="step() averages them over the workers, but does not change p.grad",
    fix="gradient = run.mean(p.grad), on all workers",
)
_ASKS = re.compile(r"\.grad\s+is\s+(not\s+)?None")
_grad: Any = Tensor.grad
_watching: LateReads | None = None


class LateReads:
    def __init__(self, tell: Callable[[str], None], *, is_on: bool) -> None:
        self._tell, self._is_on, self._thread = tell, is_on, 0
        # Id(parameter) -> (gradient that the script has read after a step, its ``_version`` then).
        self._read: dict[int, tuple[Tensor, int]] = {}
        # The parameter lists of the optimizers that have stepped since the last check.
        self._stepped: list[Sequence[nn.Parameter]] = []
        # True while reads of ``.grad`` are recorded: from a step until the next batch or zero_grad.
        self.is_open = False

    def watch_gradients(self, parameters: Sequence[nn.Parameter]) -> None:
        """Starts to record reads of these parameters' ``.grad``. Called after each optimizer step."""
        global _watching
        if self._is_on:
            # Forget reads that came before the step: they are harmless.
            for parameter in parameters if self._read else ():
                self._read.pop(id(parameter), None)
            self._stepped.append(parameters)
            if _watching is not self:
                _watching, self._thread = self, threading.get_ident()
                nn.Parameter.grad = property(_get, _set, _grad.__delete__)  # type: ignore[assignment]
            self.is_open = True

    def is_used_by_script(self) -> bool:
        """True if the current ``.grad`` access comes from the script or its libraries, and is no mere None check."""
        frame = sys._getframe(2)
        is_users = not str(frame.f_globals.get("__name__")).startswith(("torch.", "paceline."))
        is_here = threading.get_ident() == self._thread
        return is_here and is_users and not _only_asks(frame.f_code.co_filename, frame.f_lineno)

    def note_read(self, parameter: nn.Parameter, gradient: Tensor) -> None:
        self._read[id(parameter)] = gradient, gradient._version

    def replaced(self, parameter: nn.Parameter) -> None:
        self._read.pop(id(parameter), None)

    def forget(self) -> None:
        """Forgets the recorded reads. Called on ``run.sum`` and ``run.mean``, which may average these gradients."""
        self._read.clear()

    def check_reads(self) -> None:
        """Warns if the script has read gradients since the step. Called before each batch, on zero_grad, at exit."""
        global _watching
        self.is_open = False
        if self._read:
            stepped = {id(parameter) for parameters in self._stepped for parameter in parameters}
            read = [found for key, found in self._read.items() if key in stepped]
            # Do not warn about gradients that are zero or were modified: the script may have read them to clear them.
            if any(gradient._version == version and gradient.any() for gradient, version in read):
                self._tell(_READ)
                self._is_on = False
                if _watching is self:
                    _watching = None
                    del nn.Parameter.grad
            self._read.clear()
        self._stepped.clear()


@cache
def _only_asks(file: str, line: int) -> bool:
    """True if this source line uses ``.grad`` only to compare it with None."""
    left, count = _ASKS.subn("", linecache.getline(file, line))
    return count > 0 and ".grad" not in left


def _get(parameter: nn.Parameter) -> Tensor | None:
    gradient: Tensor | None = _grad.__get__(parameter)
    if _watching is not None and _watching.is_open and gradient is not None and _watching.is_used_by_script():
        _watching.note_read(parameter, gradient)
    return gradient


def _set(parameter: nn.Parameter, gradient: Tensor | None) -> None:
    _grad.__set__(parameter, gradient)
    if _watching is not None and _watching.is_open and _watching.is_used_by_script():
        _watching.replaced(parameter)
