"""Computers with Linux, with a stand-in for macOS, and with Windows under Wine. Each has its own home and project.

This file also works on a real Mac or Windows PC, which is then the only computer. So it does not use ``Runner``.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.support.systems import wine

LIKE_MACOS = Path(__file__).with_name("like_macos")
PROJECT = Path(__file__).with_name("project")
OTHER_SYSTEMS = (
    [
        pytest.param("macOS", marks=pytest.mark.slow),
        pytest.param("Windows", marks=[pytest.mark.long, pytest.mark.downloads]),
    ]
    if sys.platform == "linux"
    else ["this system"]
)
_TIMEOUT_S = 400.0


class Command:
    """A started command. ``output`` has both its stdout and its stderr, with "\\n" between the lines."""

    def __init__(self, words: Sequence[str], directory: Path, variables: dict[str, str], stdin: str) -> None:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self.process = subprocess.Popen(words, cwd=directory, env=os.environ | variables, **pipes)
        with suppress(OSError), self.process.stdin as pipe:
            pipe.write(stdin.encode())
        self._data = b""
        self._has_ended = False
        self._changed = threading.Condition()
        threading.Thread(target=self._read, daemon=True).start()

    @property
    def output(self) -> str:
        return self._data.decode(errors="replace").replace("\r\n", "\n")

    def wait_for_output(self, text: str) -> None:
        with self._changed:
            self._changed.wait_for(lambda: text in self.output or self._has_ended, _TIMEOUT_S)
        assert text in self.output, f"{text!r} did not come:\n{self.output}"

    def end(self, *, succeeds: bool = True) -> str:
        """Returns the output, once no process can add to it."""
        with self._changed:
            assert self._changed.wait_for(lambda: self._has_ended, _TIMEOUT_S), f"it hangs:\n{self.output}"
        assert (self.process.wait(_TIMEOUT_S) == 0) == succeeds, self.output
        assert "Traceback" not in self.output, self.output
        return self.output

    def kill(self) -> None:
        with suppress(psutil.Error):
            for child in psutil.Process(self.process.pid).children(recursive=True):
                child.kill()
        self.process.kill()
        self.process.wait()

    def _read(self) -> None:
        with self.process.stdout as pipe:
            while not self._has_ended:
                data = pipe.read1()
                with self._changed:
                    self._data += data
                    self._has_ended = not data
                    self._changed.notify_all()


@dataclass
class Computer:
    """``directory``: where its commands start. ``python``: the command that starts Python there."""

    directory: Path
    python: Sequence[str]
    variables: dict[str, str]
    resources: ExitStack

    def copy_project(self) -> None:
        shutil.copytree(PROJECT, self.directory, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__"))

    def start(self, *arguments: str, stdin: str = "") -> Command:
        command = Command([*self.python, *arguments], self.directory, self.variables, stdin)
        self.resources.callback(command.kill)
        return command

    def paceline(self, words: str, stdin: str = "") -> Command:
        return self.start("-m", "paceline", *words.split(), stdin=stdin)


@contextmanager
def open_computer(
    system: str, home: Path, prefix: Sequence[str] = (), hidden: Path | None = None
) -> Iterator[Computer]:
    """``prefix``: starts a command in the computer's network. ``hidden``: another computer's directory."""
    with ExitStack() as resources:
        variables = {"PYTHONIOENCODING": "utf-8", "COLUMNS": "200", "OMP_NUM_THREADS": "1"}
        if system == "Windows":
            resources.enter_context(wine.running_wine(prefix))
            home = wine.DRIVE_C / "home"
            shutil.rmtree(home, ignore_errors=True)
            python = [*prefix, "wine", wine.PYTHON]
            variables |= wine.VARIABLES | {"XDG_CACHE_HOME": r"C:\home\.cache"}
        else:
            hide = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(hidden)]
            python = [*prefix, *(hide if hidden else ()), sys.executable]
            variables |= {"HOME": str(home), "XDG_CACHE_HOME": str(home / ".cache")}
            if system == "macOS":
                variables["PYTHONPATH"] = f"{LIKE_MACOS}{os.pathsep}{os.environ['PYTHONPATH']}"
        (home / "my project").mkdir(parents=True)
        yield Computer(home / "my project", python, variables, resources)
