"""Handles signals within a ``with`` block, and has the kernel send SIGKILL when a socket closes."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any


@contextmanager
def handle_signals(
    signums: Iterable[int], handler: Callable[[int, FrameType | None], Any] | signal.Handlers
) -> Iterator[None]:
    """Sets ``handler`` for these signals within the ``with`` block. Does nothing outside of the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous_handlers = {signum: signal.signal(signum, handler) for signum in signums}
    try:
        yield
    finally:
        for signum, previous in previous_handlers.items():
            # ``previous`` is None if the old handler was set by C code.
            signal.signal(signum, signal.SIG_DFL if previous is None else previous)


def kill_on_peer_close(fd: int, pid: int) -> None:
    """Makes the kernel kill process ``pid``, or process group ``-pid``, when the other end of socket ``fd`` closes."""
    import fcntl  # imported here, since Windows does not have this module

    fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(fd, fcntl.F_SETOWN, pid)
    fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) | os.O_ASYNC)


def cancel_kill_on_peer_close(fd: int) -> None:
    import fcntl

    fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) & ~os.O_ASYNC)
