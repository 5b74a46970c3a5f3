"""Runs a command in a pseudo-terminal, and renders its screen with pyte, a terminal emulator."""

from __future__ import annotations

import os
import subprocess
import sys
import termios
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pyte

from paceline.system.system_calls import wait_readable

# Makes the terminal the command's controlling one, as a shell's is, so that Ctrl-C reaches the command.
_LOGIN = "import os, sys; os.login_tty(0); os.execvp(sys.argv[1], sys.argv[1:])"
_OVERRIDING_VARIABLES = ("CI", "COLUMNS", "LINES", "NO_COLOR", "FORCE_COLOR")


class PseudoTerminal:
    """Starts ``command`` in ``directory``. ``close`` kills it if it still runs."""

    def __init__(self, command: Sequence[str], directory: Path, *, columns: int = 80, rows: int = 24) -> None:
        self.screen = pyte.Screen(columns, rows)
        self._stream = pyte.ByteStream(self.screen)
        self._fd, child_fd = os.openpty()
        termios.tcsetwinsize(self._fd, (rows, columns))
        environment = {name: value for name, value in os.environ.items() if name not in _OVERRIDING_VARIABLES}
        self.process = subprocess.Popen(
            [sys.executable, "-c", _LOGIN, *command], cwd=directory, env=environment | {"TERM": "xterm"}, stdin=child_fd
        )
        os.close(child_fd)

    @property
    def text(self) -> str:
        return "\n".join(line.rstrip() for line in self.screen.display).rstrip()

    def read(self, timeout_s: float = 0.1) -> bool:
        """Waits for output, and renders it. Returns False once the command has ended and all is rendered."""
        is_running = self.process.poll() is None
        with suppress(OSError):  # no process has the terminal open
            while wait_readable([self._fd], timeout_s):
                self._stream.feed(os.read(self._fd, 65536).replace(b"\x1b[2m", b"\x1b[90m"))  # pyte has no "dim"
                timeout_s = 0.005  # the rest of one redraw
        return is_running

    def type(self, keys: str) -> None:
        os.write(self._fd, keys.encode())

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._fd)
