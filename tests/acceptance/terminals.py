"""Types commands into terminals on the machines of a test, as a user does."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.support.hosts.machines import Machines
from tests.support.paths import ROOT
from tests.support.timeouts import scaled_timeout

TIMEOUT_S = 400.0
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|\x1b\].*?(?:\x07|\x1b\\)")
_NEW_LINE = re.compile(r"(?:[\r\n]|\x1b[78D])+")  # the progress display saves, moves and restores the cursor
_ROWS_AND_COLUMNS = (50, 200)


class Terminal:
    """One command line in a pseudo-terminal. Its output is also in the file ``transcript``."""

    def __init__(self, machines: Machines, machine: int, command: str, transcript: Path) -> None:
        self.machine, self.command, self._transcript = machine, command, transcript
        path = machines.path_with_keys if machine == 0 else os.environ["PATH"]
        # None of the variables that tests/conftest.py sets, except the way to this checkout.
        variables = {"PATH": f"{Path(sys.executable).parent}:{path}", "PYTHONPATH": str(ROOT)}
        variables |= {"TERM": "xterm", "LANG": "C.UTF-8"}
        self._keyboard, device = os.openpty()
        termios.tcsetwinsize(device, _ROWS_AND_COLUMNS)
        shell = "setsid", "--ctty", "env", "--default-signal", "bash", "-c", command
        self._process = subprocess.Popen(
            [*machines.command_prefix(machine), *shell], env=variables, stdin=device, stdout=device, stderr=device
        )
        os.close(device)
        transcript.write_text(f"host{machine}$ {command}\n")
        self._reader = threading.Thread(target=self._copy_output, daemon=True)
        self._reader.start()

    @property
    def output(self) -> str:
        """Has a line for each line that was ever drawn, also in the progress display."""
        text = self._transcript.read_bytes().decode(errors="replace").partition("\n")[2]
        return _NEW_LINE.sub("\n", _ESCAPE_SEQUENCE.sub("", text))

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None and not self._reader.is_alive()

    @property
    def exit_code(self) -> int | None:
        return self._process.poll()

    def type(self, text: str) -> None:
        os.write(self._keyboard, text.encode())

    def press_ctrl_c(self) -> None:
        assert not self.has_ended, self.describe()
        self.type("\x03")

    def wait_for(self, pattern: str) -> re.Match[str]:
        """Returns the first match in the output."""
        self.wait_until(lambda: re.search(pattern, self.output, re.MULTILINE), repr(pattern))
        return re.search(pattern, self.output, re.MULTILINE)

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        """Fails if the command ends first."""
        start_s = time.monotonic()
        while True:
            had_ended = self.has_ended
            if condition():
                return
            if had_ended or time.monotonic() > start_s + scaled_timeout(TIMEOUT_S):
                raise AssertionError(f"waited in vain for {what}\n{self.describe()}")
            time.sleep(0.5)

    def wait_for_exit(self) -> int:
        self.wait_until(lambda: self.has_ended, "the end")
        return self._process.returncode

    def end(self, code: int = 0) -> Terminal:
        """Waits until the command has ended with this exit code."""
        assert self.wait_for_exit() == code, self.describe()
        return self

    def describe(self) -> str:
        lines = [*dict.fromkeys(self.output.splitlines())]
        return "\n".join([f"--- host{self.machine}$ {self.command} (all of it: {self._transcript})", *lines[-40:]])

    def close(self) -> None:
        """Call it after the machine's processes were killed."""
        self._process.wait()
        self._reader.join()
        os.close(self._keyboard)

    def _copy_output(self) -> None:
        with self._transcript.open("ab", buffering=0) as file, suppress(OSError):  # EIO once all writers have ended
            while data := os.read(self._keyboard, 1 << 16):
                file.write(data)
