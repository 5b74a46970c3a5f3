"""Gives every worker's script the whole standard input of ``paceline run``.

So one answer to ``input()`` serves all workers, also the replacement of a dead worker. Input is read when a script asks
for it.
"""

from __future__ import annotations

import fcntl
import io
import os
import select
import sys
import termios
from collections.abc import Callable
from contextlib import suppress

from paceline.system.system_calls import memfd_create

_ENDED = b"\x01"
# Offsets of two lock bytes: one is locked while a worker reads new input, the other while worker 0 waits for input.
_READING, _ASKED = 0, 1
# The end-of-file character, and how many are queued on a worker's dummy terminal; each read consumes one.
_CTRL_D, _ENDS = b"\x04", 1000
_LOOK_S = 0.5
_PATIENCE = 4  # number of polls without input after which the user is told that a worker waits for input


class StandardInput:
    """The standard input of ``paceline run``, and shared memory from which each worker reads all input so far."""

    def __init__(self) -> None:
        self._given = fcntl.fcntl(0, fcntl.F_DUPFD_CLOEXEC, 3)
        self._read = memfd_create("paceline-input")
        os.write(self._read, b"\x00")  # byte 0 is a flag, set once the input has ended; the input follows it

    def open(self, rank: int, is_interrupted: Callable[[], bool], waits: Callable[[], None]) -> None:
        """Sets ``sys.stdin`` of worker ``rank``. The script's subprocesses get no input, but see the terminal's size.

        ``waits``: called if this worker waits for input while worker 0 does not, so that the user sees no prompt.
        """
        empty = os.open(os.devnull, os.O_RDONLY)
        if os.isatty(self._given):
            with suppress(OSError):  # some containers have no /dev/pts
                os.dup2(_empty_terminal(self._given), empty)
            _tell_size()
        os.dup2(empty, 0)
        os.close(empty)
        sys.stdin = io.TextIOWrapper(io.BufferedReader(_Reader(self._given, self._read, rank, is_interrupted, waits)))


def _empty_terminal(given: int) -> int:
    """Returns a new terminal of the same size as ``given``, without input. So programs that scripts start cannot take
    the user's input, nor change settings of the user's terminal."""
    keyboard, terminal = os.openpty()  # ``keyboard`` stays open, as closing it closes the terminal
    termios.tcsetwinsize(terminal, termios.tcgetwinsize(given))
    os.write(keyboard, _CTRL_D * _ENDS)
    return terminal


def _tell_size() -> None:
    """Makes ``os.get_terminal_size`` return the size of the user's terminal, although this process prints to a log."""
    size_of = os.get_terminal_size

    def get_terminal_size(fd: int = 1, /) -> os.terminal_size:
        return size_of(0 if fd in (1, 2) else fd)

    os.get_terminal_size = get_terminal_size


class _Reader(io.RawIOBase):
    def __init__(
        self, given: int, read: int, rank: int, is_interrupted: Callable[[], bool], waits: Callable[[], None]
    ) -> None:
        self._given, self._read, self._place = given, read, 1
        self._rank, self._is_interrupted, self._waits = rank, is_interrupted, waits

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._given

    def isatty(self) -> bool:
        return os.isatty(self._given)

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        data = os.pread(self._read, len(buffer), self._place)
        if not data:
            try:  # the kernel releases the locks of a worker that dies
                if self._rank == 0:
                    fcntl.lockf(self._read, fcntl.LOCK_EX, 1, _ASKED)
                fcntl.lockf(self._read, fcntl.LOCK_EX, 1, _READING)
                data = os.pread(self._read, len(buffer), self._place) or self._more(len(buffer))
            finally:
                fcntl.lockf(self._read, fcntl.LOCK_UN)
        buffer[: len(data)] = data
        self._place += len(data)
        return len(data)

    def _more(self, most: int) -> bytes:
        """Blocks until there is input that no worker has read yet, and returns this input."""
        if os.pread(self._read, 1, 0) == _ENDED:
            return b""
        looks = 0
        while not select.select([self._given], [], [], _LOOK_S)[0]:
            looks += 1
            if self._is_interrupted():
                raise KeyboardInterrupt
            if looks == _PATIENCE and self._rank and not self._is_asked():
                self._waits()
        data = os.read(self._given, most)
        os.pwrite(self._read, data or _ENDED, self._place if data else 0)
        return data

    def _is_asked(self) -> bool:
        """True if worker 0 waits for input, too. In that case the user sees the question on the screen."""
        try:
            fcntl.lockf(self._read, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, _ASKED)
        except OSError:
            return True
        return False
