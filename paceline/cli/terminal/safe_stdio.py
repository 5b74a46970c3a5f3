"""Keeps a closed stdout or stderr, such as a broken pipe, from crashing the training."""

from __future__ import annotations

import errno
import io
import os
import sys

_GONE = (errno.EPIPE, errno.EIO)  # write errors after a pipe's reader exits (`| head`) or the terminal closes


class SilentStream(io.TextIOWrapper):
    """A text stream that raises no error if a write fails. All later output then goes to /dev/null."""

    def write(self, text: str) -> int:
        try:
            return super().write(text)
        except OSError as error:
            self._drop_rest(error)
            return len(text)

    def flush(self) -> None:
        try:
            super().flush()
        except OSError as error:
            self._drop_rest(error)

    def _drop_rest(self, error: OSError) -> None:
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, self.fileno())
        os.close(nowhere)
        if error.errno not in _GONE:
            name = "standard output" if self.fileno() == 1 else "standard error"
            sys.stderr.write(f"warning: {name} cannot be written, and the training goes on without: {error.strerror}\n")


def open_closed() -> None:
    """Opens /dev/null in place of closed standard streams, so that no other file gets file descriptor 0, 1 or 2."""
    while (opened := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(opened, True)
    os.close(opened)
    for name, number in (("stdout", 1), ("stderr", 2)):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(number, "w", closefd=False))


def outlive() -> None:
    """Replaces stdout and stderr by streams that ignore write errors, so training survives a closed pipe or
    terminal."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if isinstance(stream, io.TextIOWrapper):
            file = os.fdopen(stream.fileno(), "wb", closefd=False)
            wrapped = SilentStream(file, stream.encoding, stream.errors, line_buffering=stream.line_buffering)
            setattr(sys, name, wrapped)
