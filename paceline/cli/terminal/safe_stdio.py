"""Keeps a closed stdout or stderr, such as a broken pipe, from crashing the training."""

from __future__ import annotations

import errno
import io
import os
import sys

from paceline.core.patches import patch_list
from paceline.system.file_io import open_file

# Write errors after a pipe's reader exits (`| head`) or the terminal closes.
_CLOSED_STREAM_ERRNOS = (errno.EPIPE, errno.EIO)


class ErrorTolerantStream(io.TextIOWrapper):
    """A text stream that raises no error if a write fails. All later output then goes to /dev/null."""

    def write(self, text: str) -> int:
        try:
            return super().write(text)
        except OSError as error:
            self._redirect_to_devnull(error)
            return len(text)

    def flush(self) -> None:
        try:
            super().flush()
        except OSError as error:
            self._redirect_to_devnull(error)

    def _redirect_to_devnull(self, error: OSError) -> None:
        devnull_fd = open_file(os.devnull, os.O_WRONLY)
        os.dup2(devnull_fd, self.fileno())
        os.close(devnull_fd)
        if error.errno not in _CLOSED_STREAM_ERRNOS:
            name = "standard output" if self.fileno() == 1 else "standard error"
            sys.stderr.write(
                f"warning: {name} cannot be written, and the training continues without: {error.strerror}\n"
            )


def reopen_closed_std_streams() -> None:
    """Opens /dev/null in place of closed standard streams, so that no other file gets file descriptor 0, 1 or 2."""
    while (devnull_fd := open_file(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(devnull_fd, True)
    os.close(devnull_fd)
    for name, fd in (("stdout", 1), ("stderr", 2)):
        if getattr(sys, name) is None:
            patch_list.COMMAND_OUTPUT.replace(name, os.fdopen(fd, "w", encoding="utf-8", closefd=False))


def ignore_stdio_write_errors() -> None:
    """Replaces stdout and stderr by streams that ignore write errors, so training survives a closed pipe or
    terminal."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if isinstance(stream, io.TextIOWrapper):
            file = os.fdopen(stream.fileno(), "wb", closefd=False)
            wrapped = ErrorTolerantStream(file, stream.encoding, stream.errors, line_buffering=stream.line_buffering)
            patch_list.COMMAND_OUTPUT.replace(name, wrapped)
