"""Starts to follow the files of a worker's script, and to protect them if the script was restarted."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from paceline.core.process.context import Context
from paceline.core.variables import variable_files
from paceline.core.variables.created_directories import MadeDirectories
from paceline.core.variables.log_files import LogFiles
from paceline.core.variables.saved_variables import SavedVariables
from paceline.core.variables.write_protection import WriteProtection


class ScriptFiles:
    """Replaces ``open`` and other functions, so a process has only one. ``directory``: the run's."""

    def __init__(self, directory: Path) -> None:
        self.logs, self._directories = LogFiles(), MadeDirectories(directory)
        self.writes: WriteProtection | None = None

    def protect(self, saved: SavedVariables | None) -> WriteProtection:
        """Begins the protection, unless it has begun. Without a snapshot, it covers all files that exist."""
        if self.writes is None:
            logs, began_s = ((), 0.0) if saved is None else (saved.log_sizes, saved.training_began_s)
            self.writes = WriteProtection(self.logs, self._directories, logs, began_s)
        return self.writes


current: ScriptFiles | None = None  # set if paceline has forked this worker


def follow_from_first_line(context: Context) -> None:
    """Call this before the script runs: it may empty its log before ``paceline.init``."""
    global current
    current, saved = ScriptFiles(context.directory), None
    if found := variable_files.read(variable_files.path_of(context.directory, context.rank)):
        with suppress(msgspec.DecodeError, RecursionError):
            saved = msgspec.msgpack.decode(found[1], type=SavedVariables)
    if found or context.resume is not None or any(context.run_state.places):
        current.protect(saved)
