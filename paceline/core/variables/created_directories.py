"""Lists the folders that a run has made, so that a restarted script can tell them from those of other runs."""

from __future__ import annotations

import io
import os
import tempfile
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any

from paceline.core.variables.log_files import is_called_by_script

_FILE = "made-folders"  # in the run's directory; each path ends with a zero byte
_TEMPORARY = ("tmp", "pymp-", "torchinductor")  # how libraries' names in the temporary folder begin


class MadeDirectories:
    """Replaces ``os.mkdir`` in this process. ``earlier``: the folders that were made before this process began."""

    def __init__(self, directory: Path) -> None:
        self._path, self.earlier = os.path.abspath(directory / _FILE), set[str]()
        with suppress(OSError):
            self.earlier = set(map(os.fsdecode, Path(self._path).read_bytes().split(b"\0")[:-1]))
        mkdir = os.mkdir

        @wraps(mkdir)
        def mkdir_and_note(path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
            mkdir(path, mode, dir_fd=dir_fd)
            if dir_fd is None and is_called_by_script():
                self._note(os.path.realpath(os.fsdecode(path)))

        os.mkdir = mkdir_and_note

    def claim(self, directory: str) -> bool:
        """True if an existing folder is this run's. Without a list, as in a new run's directory, every folder is."""
        if not self.earlier:
            self._note(directory)
        return not self.earlier or directory in self.earlier or is_cache(directory)

    def _note(self, directory: str) -> None:
        if not is_cache(directory):
            # Not ``open``, which would take the list for a log. The run's directory may be on another machine.
            with suppress(OSError), io.FileIO(self._path, "a") as file:
                file.write(os.fsencode(directory) + b"\0")


def is_cache(path: str) -> bool:
    """True for what libraries write for themselves: hidden and temporary files, and those of ``torch.compile``."""
    path = path.removeprefix(os.getcwd() + os.sep)
    is_temporary = path.startswith(tuple(os.path.join(tempfile.gettempdir(), name) for name in _TEMPORARY))
    return is_temporary or any(part.startswith(".") for part in path.split(os.sep))
