"""Gives every worker's script the whole standard input of ``paceline run``.

One answer to ``input()`` therefore serves all workers, including the replacement of a dead worker. Input is read when a
script asks for it.
"""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Callable

from paceline.core.patches import patch_list
from paceline.system.file_io import open_file, read_at, write_at
from paceline.system.file_locks import lock_bytes, unlock_bytes
from paceline.system.system_calls import memfd_create
from paceline.system.terminal_io import is_terminal, open_dummy_terminal, wait_for_input

_EOF_FLAG = b"\x01"
# Offsets of two lock bytes: one is locked while a worker reads new input, the other while worker 0 waits for input.
_READ_LOCK_OFFSET = 0
_PROMPT_LOCK_OFFSET = 1
_POLL_INTERVAL_S = 0.5
_POLLS_BEFORE_NOTICE = 4  # number of polls without input after which the user is told that a worker waits for input


class SharedStdin:
    """The standard input of ``paceline run``, buffered in shared memory so that every worker can read all of it."""

    def __init__(self, descriptors: tuple[int, ...] = ()) -> None:
        """``descriptors``: those of another process's object, whose input this one shares."""
        if not descriptors:
            stdin_fd = open_file(os.devnull, os.O_RDONLY) if sys.__stdin__ is None else os.dup(0)
            descriptors = stdin_fd, memfd_create("paceline-input")
            os.write(descriptors[1], b"\x00")  # byte 0 is a flag, set once the input has ended; the input follows it
        self.descriptors = descriptors
        self._stdin_fd, self._input_history_fd = descriptors

    def install_in_worker(self, rank: int, is_interrupted: Callable[[], bool], on_waiting: Callable[[], None]) -> None:
        """Sets ``sys.stdin`` of worker ``rank``. The script's subprocesses get no input, but see the terminal's size.

        ``on_waiting``: called if this worker waits for input while worker 0 does not; the user then sees no prompt.
        """
        empty_fd = open_file(os.devnull, os.O_RDONLY)
        # A terminal of their own keeps subprocesses from reading the user's input, or changing the user's terminal.
        if is_terminal(self._stdin_fd) and (terminal := open_dummy_terminal(self._stdin_fd)) is not None:
            os.dup2(terminal, empty_fd)
            _patch_terminal_size()
        os.dup2(empty_fd, 0)
        os.close(empty_fd)
        reader = _SharedStdinReader(self._stdin_fd, self._input_history_fd, rank, is_interrupted, on_waiting)
        stream = io.TextIOWrapper(io.BufferedReader(reader), os.device_encoding(self._stdin_fd))
        patch_list.SHARED_INPUT.replace("stdin", stream)


def _patch_terminal_size() -> None:
    """Makes ``os.get_terminal_size`` return the size of the user's terminal, although this process prints to a log."""
    original_get_size = os.get_terminal_size

    def get_terminal_size(fd: int = 1, /) -> os.terminal_size:
        return original_get_size(0 if fd in (1, 2) else fd)

    patch_list.SHARED_INPUT.replace("get_terminal_size", get_terminal_size)


class _SharedStdinReader(io.RawIOBase):
    def __init__(
        self,
        stdin_fd: int,
        history_fd: int,
        rank: int,
        is_interrupted: Callable[[], bool],
        on_waiting: Callable[[], None],
    ) -> None:
        self._stdin_fd = stdin_fd
        self._input_history_fd = history_fd
        self._history_read_offset = 1
        self._rank = rank
        self._is_interrupted = is_interrupted
        self._on_waiting_for_input = on_waiting

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._stdin_fd

    def isatty(self) -> bool:
        return is_terminal(self._stdin_fd)

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        data = read_at(self._input_history_fd, len(buffer), self._history_read_offset)
        if not data:
            try:  # the kernel releases the locks of a worker that dies
                if self._rank == 0:
                    lock_bytes(self._input_history_fd, _PROMPT_LOCK_OFFSET)
                lock_bytes(self._input_history_fd, _READ_LOCK_OFFSET)
                data = read_at(self._input_history_fd, len(buffer), self._history_read_offset) or self._read_new_input(
                    len(buffer)
                )
            finally:
                for offset in (_READ_LOCK_OFFSET, _PROMPT_LOCK_OFFSET):
                    unlock_bytes(self._input_history_fd, offset)
        buffer[: len(data)] = data
        self._history_read_offset += len(data)
        return len(data)

    def _read_new_input(self, max_bytes: int) -> bytes:
        """Blocks until there is input that no worker has read yet, and returns this input."""
        if read_at(self._input_history_fd, 1, 0) == _EOF_FLAG:
            return b""
        num_polls = 0
        while not wait_for_input(self._stdin_fd, _POLL_INTERVAL_S):
            num_polls += 1
            if self._is_interrupted():
                raise KeyboardInterrupt
            if num_polls == _POLLS_BEFORE_NOTICE and self._rank and not self._is_rank_zero_waiting():
                self._on_waiting_for_input()
        data = os.read(self._stdin_fd, max_bytes)
        write_at(self._input_history_fd, data or _EOF_FLAG, self._history_read_offset if data else 0)
        return data

    def _is_rank_zero_waiting(self) -> bool:
        """True if worker 0 waits for input, too. In that case the user sees the question on the screen."""
        try:
            lock_bytes(self._input_history_fd, _PROMPT_LOCK_OFFSET, wait=False)
        except OSError:
            return True
        return False
