"""Names the signals that this system has, handles and blocks them, and has Linux send SIGKILL when a socket closes."""

from __future__ import annotations

import os
import select
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from paceline.system.operating_system import CAN_SIGNAL_ON_CLOSE

if sys.platform == "win32":
    from paceline.system.windows_processes import raise_sigterm_when_console_closes
else:
    import fcntl


def _find_signals(*names: str) -> tuple[signal.Signals, ...]:
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


HANGUP_SIGNALS = _find_signals("SIGHUP")  # the terminal was closed
PREEMPTION_SIGNALS = _find_signals("SIGUSR1", "SIGUSR2")  # SLURM can send them shortly before it kills a job
ALARM_SIGNAL = _find_signals("SIGALRM", "SIGABRT")[0]
_alarm_timers: list[threading.Timer] = []  # at most one


def list_stop_signals() -> list[signal.Signals]:
    """Returns the signals with which a user or the system stops this process. Under nohup, SIGHUP stays ignored."""
    hangups = (signum for signum in HANGUP_SIGNALS if signal.getsignal(signum) is not signal.SIG_IGN)
    return [signal.SIGINT, signal.SIGTERM, *hangups]


def set_alarm(delay_s: float) -> bool:
    """Sends this process ALARM_SIGNAL after a delay, in place of any earlier alarm; never if the delay is 0. Returns
    True if an alarm was pending."""
    if sys.platform != "win32" and hasattr(signal, "setitimer"):
        return signal.setitimer(signal.ITIMER_REAL, delay_s)[0] > 0
    was_pending = any(timer.is_alive() for timer in _alarm_timers)
    while _alarm_timers:
        _alarm_timers.pop().cancel()
    if delay_s:
        _alarm_timers.append(timer := threading.Timer(delay_s, signal.raise_signal, [ALARM_SIGNAL]))
        timer.daemon = True
        timer.start()
    return was_pending


def block_signals(signums: Iterable[int]) -> set[int]:
    """Keeps these signals pending for this thread. Returns those that were not blocked before."""
    if sys.platform == "win32":
        return set()
    else:
        return set(signums) - signal.pthread_sigmask(signal.SIG_BLOCK, signums)


def unblock_signals(signums: Iterable[int]) -> None:
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, signums)


@contextmanager
def handle_signals(
    signums: Iterable[int], handler: Callable[[int, FrameType | None], Any] | signal.Handlers
) -> Iterator[None]:
    """Sets ``handler`` for these signals within the ``with`` block. Does nothing outside of the main thread.

    On Windows, closing the console window counts as SIGTERM from now on.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    if sys.platform == "win32":
        raise_sigterm_when_console_closes()
    previous_handlers = {signum: signal.signal(signum, handler) for signum in signums}
    try:
        yield
    finally:
        for signum, previous in previous_handlers.items():
            # ``previous`` is None if the old handler was set by C code.
            signal.signal(signum, signal.SIG_DFL if previous is None else previous)


def kill_on_peer_close(fd: int, pid: int) -> None:
    """Makes the kernel kill process ``pid``, or process group ``-pid``, when the other end of socket ``fd`` closes."""
    if CAN_SIGNAL_ON_CLOSE:
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(fd, fcntl.F_SETOWN, pid)
        fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) | os.O_ASYNC)


def kill_self_on_peer_close(fd: int) -> None:
    if CAN_SIGNAL_ON_CLOSE:
        kill_on_peer_close(fd, os.getpid())
        poll = select.poll()
        poll.register(fd, select.POLLRDHUP)
        if poll.poll(0):  # the other end closed before the kernel was told to kill this process
            os.kill(os.getpid(), signal.SIGKILL)


def cancel_kill_on_peer_close(fd: int) -> None:
    if CAN_SIGNAL_ON_CLOSE:
        fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) & ~os.O_ASYNC)
