"""Lists the directories that a run has made, so that a restarted script can tell them from those of other runs."""

from __future__ import annotations

import io
import os
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from paceline.core.patches import patch_list
from paceline.core.process.user_traceback import is_called_by_script
from paceline.core.restart import one_process_script

DIRECTORY_LIST_FILE = "made-folders"  # in the run's directory; each path ends with a zero byte
_START_SLACK_S = 1.0  # another worker may have started earlier
# Prefixes of the names that libraries create in the temporary directory.
_TEMPORARY_PREFIXES = ("tmp", "pymp-", "torchinductor")


class CreatedDirectories:
    """Patches ``os.mkdir`` to record new directories, and to let several workers make the same one.
    ``created_before_restart``: the directories that the run created before this process began."""

    def __init__(self, directory: Path) -> None:
        self._list_file_path = os.path.abspath(directory / DIRECTORY_LIST_FILE)
        self.start_s = time.time() - _START_SLACK_S  # a newer directory is another worker's
        self._tried_directories = set[str]()
        self.created_before_restart = set[str]()
        with suppress(OSError):
            self.created_before_restart = set(
                map(os.fsdecode, Path(self._list_file_path).read_bytes().split(b"\0")[:-1])
            )
        patch_list.RECORDED_DIRECTORIES.wrap("mkdir", self._mkdir_and_record)

    def _mkdir_and_record(
        self, mkdir: Callable[..., None], path: Any, mode: int = 0o777, *, dir_fd: int | None = None
    ) -> None:
        try:
            mkdir(path, mode, dir_fd=dir_fd)
        except FileExistsError:
            if dir_fd is None and self._is_made_by_other_worker(os.path.realpath(os.fsdecode(path))):
                return
            raise
        if dir_fd is None and is_called_by_script():
            self._record_directory(os.path.realpath(os.fsdecode(path)))

    def _is_made_by_other_worker(self, directory: str) -> bool:
        """True at most once for each directory."""
        is_first_try = directory not in self._tried_directories
        self._tried_directories.add(directory)
        is_new = os.path.isdir(directory) and os.path.getctime(directory) >= self.start_s
        return is_first_try and is_new and not (is_cache_path(directory) or one_process_script.has_own_results)

    def try_claim_for_this_run(self, directory: str) -> bool:
        """True if an existing directory belongs to this run. If no directories were recorded before the restart (as in
        a new run directory), claims it for this run."""
        if not self.created_before_restart:
            self._record_directory(directory)
        return not self.created_before_restart or directory in self.created_before_restart or is_cache_path(directory)

    def _record_directory(self, directory: str) -> None:
        if not is_cache_path(directory):
            self._tried_directories.add(directory)
            # Avoid the patched ``open``, which would track this file as a log. Ignore errors: the run's directory may
            # be on another host.
            with suppress(OSError), io.FileIO(self._list_file_path, "a") as file:
                file.write(os.fsencode(directory) + b"\0")


def is_cache_path(path: str) -> bool:
    """True for libraries' internal files: hidden files, temporary files, and those of ``torch.compile``."""
    path = path.removeprefix(os.getcwd() + os.sep)
    is_temporary = path.startswith(tuple(os.path.join(tempfile.gettempdir(), name) for name in _TEMPORARY_PREFIXES))
    return is_temporary or any(part.startswith(".") for part in path.split(os.sep))
