"""Waits for and reads input from a terminal, a pipe or a file, and inspects the terminal."""

from __future__ import annotations

import os
import select
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO

from paceline.system.operating_system import IS_LINUX
from paceline.system.system_calls import wait_readable

if sys.platform == "win32":
    import _winapi
    import msvcrt
else:
    import termios

# The end-of-file character, and how many are queued on a dummy terminal; each read consumes one.
_CTRL_D = b"\x04"
_NUM_QUEUED_EOFS = 1000
_POLL_INTERVAL_S = 0.005


def wait_for_input(fd: int, timeout_s: float | None) -> bool:
    """Returns False if a read would still block after the timeout."""
    if sys.platform == "win32":  # can wait only for sockets
        start_s = time.monotonic()
        while not _has_input(fd):
            if timeout_s is not None and time.monotonic() >= start_s + timeout_s:
                return False
            time.sleep(_POLL_INTERVAL_S)
        return True
    else:
        return bool(wait_readable([fd], timeout_s))


def read_hidden(terminal: int, max_bytes: int) -> bytes:
    """Reads pending keystrokes. Call it inside a ``with hide_input`` block, after ``wait_for_input``."""
    if sys.platform == "win32":
        return msvcrt.getwch().encode(errors="ignore") or b" "
    else:
        return os.read(terminal, max_bytes)


@contextmanager
def hide_input(terminal: int) -> Iterator[None]:
    """Turns off echo, and line buffering, which would hold back a last line that has no line break. Discards unread
    input at the end."""
    if sys.platform == "win32":  # echoes only during a read of whole lines
        yield
        discard_input(terminal)
    else:
        original = termios.tcgetattr(terminal)
        hidden = termios.tcgetattr(terminal)
        hidden[3] &= ~(termios.ECHO | termios.ICANON)
        hidden[6][termios.VMIN] = 1
        hidden[6][termios.VTIME] = 0
        termios.tcsetattr(terminal, termios.TCSAFLUSH, hidden)
        try:
            yield
        finally:
            with suppress(termios.error, OSError):  # the terminal was closed
                termios.tcsetattr(terminal, termios.TCSAFLUSH, original)


def discard_input(terminal: int) -> None:
    if sys.platform == "win32":
        while msvcrt.kbhit():
            msvcrt.getwch()
    else:
        termios.tcflush(terminal, termios.TCIFLUSH)


def is_terminal(fd: int) -> bool:
    """Unlike ``os.isatty``, False for the null device of Windows."""
    return os.isatty(fd) and (sys.platform != "win32" or _is_console(fd))


def open_dummy_terminal(real_terminal: int) -> int | None:
    """Returns a new terminal that has the size of the real one but gets no input; None if the system has none."""
    if sys.platform != "win32":
        with suppress(OSError):  # some containers have no /dev/pts
            keyboard, terminal = os.openpty()  # ``keyboard`` stays open, as closing it closes the terminal
            termios.tcsetwinsize(terminal, termios.tcgetwinsize(real_terminal))
            os.write(keyboard, _CTRL_D * _NUM_QUEUED_EOFS)
            return terminal
    return None


def is_background_job(terminal: IO[str]) -> bool:
    """True if another program, such as the shell after ``bg``, owns the terminal."""
    try:
        return sys.platform != "win32" and os.tcgetpgrp(terminal.fileno()) != os.getpgrp()
    except OSError:  # ``terminal`` is not this process's controlling terminal
        return False


def is_broken_pipe(output: IO[str]) -> bool:
    """True if the output goes to a pipe that nobody reads any more. Only Linux tells, and only SSH needs it."""
    if not IS_LINUX:
        return False
    poll = select.poll()
    poll.register(output, select.POLLERR | select.POLLHUP)
    return bool(poll.poll(0))


if sys.platform == "win32":

    def _has_input(fd: int) -> bool:
        if is_terminal(fd):
            return msvcrt.kbhit()
        if stat.S_ISFIFO(os.fstat(fd).st_mode):
            with suppress(OSError):  # the pipe is closed, so a read returns at once
                return bool(_winapi.PeekNamedPipe(msvcrt.get_osfhandle(fd))[0])
        return True

    def _is_console(fd: int) -> bool:
        with open(fd, "rb", buffering=0, closefd=False) as file:
            return type(file).__name__ == "_WindowsConsoleIO"
