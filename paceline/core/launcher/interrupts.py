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

from paceline.core.process.script_signals import PREEMPTION_SIGNALS
from paceline.system.signals import handle_signals

DEBOUNCE_S = 0.5  # seconds after a request to stop in which further signals count as the same request
_SIGNAL_NAMES: dict[int, str] = {signal.SIGINT: "Ctrl-C"}


class InterruptCounter:
    """Counts requests to stop the run: after the first, workers finish their step; after the second, they are killed.

    One Ctrl-C may arrive twice, from the terminal and from a wrapper that forwards signals, such as ``timeout``. So
    signals within REPEAT_S are one request. Only the first SIGTERM or SIGHUP counts: SLURM sends SIGTERM repeatedly,
    and systemd sends both at a shutdown.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock, self._last_request_s = clock, -math.inf
        self.num_stop_requests = 0
        self.has_ctrl_c = False  # True once a SIGINT has arrived within ``catch_signals``
        self.first_signal = 0  # the signal that first asked to stop the run; 0: none yet
        self.signals_to_forward: deque[int] = deque()  # signals to forward to scripts that have a handler
        self._is_terminated = False

    @property
    def first_signal_name(self) -> str:
        """The name of the signal that first asked to stop the run, or ""."""
        return _SIGNAL_NAMES.get(self.first_signal, signal.Signals(self.first_signal).name) if self.first_signal else ""

    def catch_signals(self) -> AbstractContextManager[None]:
        """Counts signals for the duration of a ``with`` block. Does nothing outside of the main thread."""
        signums = [signal.SIGINT, signal.SIGTERM]
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # under nohup, SIGHUP stays ignored
            signums.append(signal.SIGHUP)
        # Keeps the handlers that a program has set for SIGUSR1 and SIGUSR2 before it called ``paceline.launch``.
        signums += [signum for signum in PREEMPTION_SIGNALS if signal.getsignal(signum) is signal.SIG_DFL]
        return handle_signals(signums, self._on_signal)

    def record_signal(self, signum: int) -> bool:
        """Records a signal. Returns True if it is a new request, False if it repeats the last one."""
        is_from_system, now_s = signum != signal.SIGINT, self._clock()
        is_new = now_s >= self._last_request_s + DEBOUNCE_S and not (is_from_system and self._is_terminated)
        self.first_signal = self.first_signal or signum
        self._is_terminated = self._is_terminated or is_from_system
        if is_new:
            self._last_request_s = now_s
            self.num_stop_requests += 1
        return is_new

    def raise_if_new_request(self, signum: int, frame: FrameType | None) -> None:
        """A signal handler that raises KeyboardInterrupt once for each request, so a repeat cannot abort a cleanup."""
        if self.record_signal(signum):
            raise KeyboardInterrupt

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        if signum in PREEMPTION_SIGNALS:
            self.signals_to_forward.append(signum)
            return
        self.has_ctrl_c |= signum == signal.SIGINT
        self.record_signal(signum)
        if signum == signal.SIGHUP:
            _detach_from_terminal()


def _detach_from_terminal() -> None:
    """Redirects output from a closed terminal to /dev/null, so that no write error stops the run from being saved."""
    devnull = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        if os.isatty(descriptor):
            os.dup2(devnull, descriptor)
    os.close(devnull)
