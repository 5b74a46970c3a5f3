"""Keeps track of the files that a script appends to, or keeps open for writing, such as its logs."""

from __future__ import annotations

import builtins
import gc
import io
import os
import stat
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial, update_wrapper
from types import FrameType
from typing import IO, Any

from paceline.core.process.user_traceback import is_paceline_file

_MAX_FILES = 100
_THIS_DIRECTORY, _STDLIB_DIRECTORY = (os.path.dirname(file) + os.sep for file in (__file__, os.__file__))
_PATCHING_MODULE_FILES = tuple(
    f"{_THIS_DIRECTORY}{name}.py" for name in ("log_files", "created_directories", "write_protection")
)


class LogFileTracker:
    """Replaces ``open`` in this process. ``redirect_write_hook(path)`` returns a descriptor to write to instead of a
    file, or None to open the file itself."""

    def __init__(self) -> None:
        self.redirect_write_hook: Callable[[str], int | None] = lambda _: None
        self.append_mode_paths = set[str]()
        self._paths_by_open_file = weakref.WeakKeyDictionary[IO[Any], str]()
        for file in gc.get_objects():
            if type(file) in (io.TextIOWrapper, io.BufferedWriter) and _is_open_for_writing(file):
                name = getattr(file, "name", None)
                if isinstance(name, str | os.PathLike) and os.path.isfile(name):
                    self._track_file(file, os.path.abspath(name), "a")
        self._original_open = builtins.open
        builtins.open = update_wrapper(_PatchedOpen(self._open_and_track), builtins.open, ("__name__", "__doc__"))
        io.open = builtins.open

    def _open_and_track(self, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
        is_written = isinstance(mode, str) and not {*"wax"}.isdisjoint(mode) and isinstance(file, str | os.PathLike)
        if not is_written or kwargs.get("opener") or len(args) > 5 or not is_called_by_script():
            return self._original_open(file, mode, *args, **kwargs)
        path = os.path.abspath(os.fsdecode(file))
        if (descriptor := self.redirect_write_hook(path)) is not None:
            kwargs["opener"] = lambda *_: descriptor
        opened = self._original_open(file, mode, *args, **kwargs)
        self._track_file(opened, path, mode)
        return opened

    def _track_file(self, file: IO[Any], path: str, mode: str) -> None:
        with suppress(TypeError):  # another replacement of ``open`` has returned what cannot be referred to weakly
            self._paths_by_open_file[file] = path
        if "a" in mode and len(self.append_mode_paths) < _MAX_FILES:
            self.append_mode_paths.add(path)

    def open_files(self) -> list[tuple[IO[Any], str]]:
        return [(file, path) for file, path in list(self._paths_by_open_file.items()) if not file.closed]

    def inherit_log_paths(self, paths: list[str]) -> None:
        """Adds the logs of the process that this one replaces."""
        self.append_mode_paths.update(paths)

    def flush(self) -> None:
        """Writes out what the open files have buffered, which a kill would lose."""
        for file, _ in self.open_files()[:_MAX_FILES]:
            with suppress(OSError, ValueError):  # the disk is full, or another thread has closed the file
                file.flush()

    def flush_and_get_log_sizes(self) -> dict[str, int]:
        """Returns each log's size in bytes."""
        self.flush()
        paths = self.append_mode_paths | {path for _, path in self.open_files()[:_MAX_FILES]}
        return {path: size for path in paths if (size := regular_file_size(path)) is not None and path.isprintable()}


class _PatchedOpen(partial[Any]):
    """Like the built-in ``open``, this does not become a method in a class, and is sent to other processes by name."""

    __module__ = "builtins"

    def __get__(self, *_: Any) -> _PatchedOpen:
        return self

    def __reduce__(self) -> str:
        return "open"


def is_called_by_script(depth: int = 1) -> bool:
    """False if paceline itself has called the replaced function, also through ``pathlib`` or ``shutil``."""
    frame: FrameType | None = sys._getframe(depth)
    while frame is not None:
        file = frame.f_code.co_filename
        is_stdlib = file.startswith(("<frozen", _STDLIB_DIRECTORY)) and f"-packages{os.sep}" not in file
        if not is_stdlib and file not in _PATCHING_MODULE_FILES:
            return not is_paceline_file(file)
        frame = frame.f_back
    return True


def regular_file_size(path: str) -> int | None:
    """Returns None unless ``path`` is a regular file."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_size if stat.S_ISREG(status.st_mode) else None


def _is_open_for_writing(file: IO[Any]) -> bool:
    try:
        return not file.closed and file.writable()
    except ValueError:  # it is detached, or another thread is just opening it
        return False
