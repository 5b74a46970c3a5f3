"""Counts the user's requests to stop a run: Ctrl-C, SIGTERM, a closed terminal."""

from __future__ import annotations

import math
import os
import signal
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from types import FrameType

from paceline.core.process.script_signals import SENT_BEFORE_THE_END
from paceline.system.signals import handle_signals

REPEAT_S = 0.5  # seconds after a request to stop in which further signals count as the same request
_NAMES: dict[int, str] = {signal.SIGINT: "Ctrl-C"}


class Interrupts:
    """Counts requests to stop the run: after the first, workers finish their step; after the second, they are killed.

    One Ctrl-C may arrive twice, from the terminal and from a wrapper that forwards signals, such as ``timeout``. So
    signals within REPEAT_S are one request. Only the first SIGTERM or SIGHUP counts: SLURM sends SIGTERM repeatedly,
    and systemd sends both at a shutdown.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now, self._counted_s = now, -math.inf
        self.times = 0
        self.has_ctrl_c = False  # True once a SIGINT has arrived within ``counted``
        self.number = 0  # the signal that first asked to stop the run; 0: none yet
        self.for_scripts: deque[int] = deque()  # signals to forward to scripts that have a handler
        self._is_terminated = False

    @property
    def by(self) -> str:
        """The name of the signal that first asked to stop the run, or ""."""
        return _NAMES.get(self.number, signal.Signals(self.number).name) if self.number else ""

    def counted(self) -> AbstractContextManager[None]:
        """Counts signals for the duration of a ``with`` block. Does nothing outside of the main thread."""
        numbers = [signal.SIGINT, signal.SIGTERM]
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # under nohup, SIGHUP stays ignored
            numbers.append(signal.SIGHUP)
        # Keeps the handlers that a program has set for SIGUSR1 and SIGUSR2 before it called ``paceline.launch``.
        numbers += [number for number in SENT_BEFORE_THE_END if signal.getsignal(number) is signal.SIG_DFL]
        return handle_signals(numbers, self._take)

    def count(self, number: int) -> bool:
        """Records a signal. Returns True if it is a new request, False if it repeats the last one."""
        by_machine, now_s = number != signal.SIGINT, self._now()
        is_new = now_s >= self._counted_s + REPEAT_S and not (by_machine and self._is_terminated)
        self.number = self.number or number
        self._is_terminated = self._is_terminated or by_machine
        if is_new:
            self._counted_s = now_s
            self.times += 1
        return is_new

    def raise_if_new(self, number: int, frame: FrameType | None) -> None:
        """A signal handler that raises KeyboardInterrupt once for each request, so a repeat cannot abort a cleanup."""
        if self.count(number):
            raise KeyboardInterrupt

    def _take(self, number: int, frame: FrameType | None) -> None:
        if number in SENT_BEFORE_THE_END:
            self.for_scripts.append(number)
            return
        self.has_ctrl_c |= number == signal.SIGINT
        self.count(number)
        if number == signal.SIGHUP:
            _leave_terminal()


def _leave_terminal() -> None:
    """Redirects output from a closed terminal to /dev/null, so that no write error stops the run from being saved."""
    nowhere = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        if os.isatty(descriptor):
            os.dup2(nowhere, descriptor)
    os.close(nowhere)
