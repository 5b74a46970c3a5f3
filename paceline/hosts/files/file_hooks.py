"""Patches the functions with which a script reads, lists and writes files, so that they go through ``WorkerFiles``."""

from __future__ import annotations

import errno
import os
import stat
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Any
from weakref import WeakSet

from paceline.core.patches import patch_list
from paceline.core.process.directory_entries import DirectoryEntries
from paceline.core.process.path_checks import route_path_checks_through_stat
from paceline.core.process.user_traceback import is_script_frame
from paceline.errors import DifferentInputsError
from paceline.hosts.files.path_resolver import Access
from paceline.hosts.files.worker_files import WorkerFiles
from paceline.protocol.hosts.file_plan import FileStatus
from paceline.system.file_io import DIRECTORY_FLAG, WRITE_FLAGS, is_directory_unhooked
from paceline.system.paths import abspath
from paceline.system.users import group_id, user_id

_SUBPROCESS_EVENTS = frozenset({"subprocess.Popen", "os.system"})
_AUDITED_EVENTS = _SUBPROCESS_EVENTS | {
    *("open", "sqlite3.connect", "os.chdir", "os.mkdir", "os.rename", "os.link", "os.symlink"),
    *("os.remove", "shutil.rmtree"),
}
# These hooks look at files for the script, without calling the function that they wrap.
_FORWARDING_FILES = ("replayed_files.py",)


class FileHooks:
    def __init__(self, files: WorkerFiles) -> None:
        self._files = files
        self._audited_events = _AUDITED_EVENTS  # the audit hook outlives this module's variables at exit
        self._thread_state = threading.local()
        self._written_files = WeakSet[IO[Any]]()

    def install(self) -> None:
        patch_list.REMOTE_LOOKUPS.wrap("stat", self._stat)
        patch_list.REMOTE_LOOKUPS.wrap("lstat", self._lstat)
        patch_list.REMOTE_LOOKUPS.wrap("listdir", self._listdir)
        patch_list.REMOTE_LOOKUPS.wrap("scandir", self._scandir)
        route_path_checks_through_stat()
        patch_list.REMOTE_FILES.wrap("open", self._open)
        for name, keyword in (("torch.load", "f"), ("jit.load", "f"), ("safe_open", "filename")):
            patch_list.REMOTE_FILES.wrap_with_imports(name, partial(self._load, keyword))
        for name in ("loadtxt", "genfromtxt"):  # they use the ``open`` of the time when numpy was imported
            patch_list.REMOTE_FILES.wrap_with_imports(name, partial(self._load, "fname"))
        for name, keyword in (("torch.save", "f"), ("jit.save", "f"), ("serialize_file", "filename")):
            patch_list.REMOTE_FILES.wrap_with_imports(name, partial(self._save, keyword))
        patch_list.REMOTE_FILES.register("addaudithook", self._on_audit_event)

    def flush_written_files(self) -> None:
        """Python flushes a file that the script has left open only after the exit handlers."""
        for file in [*self._written_files]:
            with suppress(OSError, ValueError):
                file.flush()

    def _find_script_path(self, file: object, dir_fd: int | None = None) -> str | None:
        """Returns the absolute path, if the script and not paceline has called the hook that calls this."""
        if not isinstance(file, str | os.PathLike) or dir_fd not in (None, -1) or self._files.is_busy:
            return None
        try:
            path = abspath(os.fsdecode(file))
        except OSError:  # the working directory is gone
            return None
        is_shared = file != "" and "\0" not in path and self._files.is_shared_path(path)
        return path if is_shared and is_script_frame(sys._getframe(2), (__file__, *_FORWARDING_FILES)) else None

    def _redirect(self, file: Any, access: Access) -> Any:
        if (path := self._find_script_path(file)) and (location := self._files.resolve(path, access).location) != path:
            return location
        return file

    def _open(self, original: Callable[..., Any], file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
        if not (isinstance(mode, str) and "r" in mode):
            opened = original(file, mode, *args, **kwargs)
            if self._find_script_path(file):
                with suppress(TypeError):  # another patch may return any object
                    self._written_files.add(opened)
            return opened
        location = self._redirect(file, Access.READ)
        self._thread_state.has_resolved_read = "+" not in mode  # spares the audit hook the same work
        try:
            return original(location, mode, *args, **kwargs)
        finally:
            self._thread_state.has_resolved_read = False

    def _load(self, keyword: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if keyword in kwargs:
            kwargs[keyword] = self._redirect(kwargs[keyword], Access.READ)
        elif args:
            args = (self._redirect(args[0], Access.READ), *args[1:])
        return original(*args, **kwargs)

    def _save(self, keyword: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if path := self._find_script_path(args[1] if len(args) > 1 else kwargs.get(keyword)):
            self._files.record_save(Path(path))
        result = original(*args, **kwargs)
        if path:  # again, since another thread may have taken a step meanwhile
            self._files.record_save(Path(path))
        return result

    def _stat(self, original: Callable[..., os.stat_result], path: Any, **options: Any) -> os.stat_result:
        if absolute := self._find_script_path(path, options.get("dir_fd")):
            location, remote = self._files.resolve(absolute, Access.STAT)
            if remote is not None:
                return _make_stat_result(remote)
            path = path if location == absolute else location
        return original(path, **options)

    def _lstat(self, original: Callable[..., os.stat_result], path: Any, **options: Any) -> os.stat_result:
        """Serves ``glob`` and ``lexists``. Fetches nothing for ``realpath``, which scripts also call for outputs."""
        try:
            return original(path, **options)
        except FileNotFoundError:
            if "realpath" in sys._getframe(2).f_code.co_name:
                raise
        return self._stat(original, path, **options)

    def _listdir(self, original: Callable[..., list[str]], path: Any = ".") -> list[str]:
        if not (directory := self._find_script_path(path)):
            return original(path)
        location = self._redirect(path, Access.READ)
        return [*self._files.list_entries(directory, lambda: original(location))]

    def _scandir(self, original: Callable[..., Any], path: Any = ".") -> Any:
        if not (directory := self._find_script_path(path)):
            return original(path)
        location = self._redirect(path, Access.READ)
        local = dict[str, Any]()

        def list_local() -> list[str]:
            with original(location) as found:
                local.update((entry.name, entry) for entry in found)
            return [*local]

        entries: list[Any] = [
            local[name]
            if name in local and (location is path or is_directory is None)
            else _RemoteEntry(name, os.path.join(path, name), bool(is_directory))
            for name, is_directory in self._files.list_entries(directory, list_local).items()
        ]
        return DirectoryEntries(iter(entries))

    def _on_audit_event(self, event: str, args: tuple[Any, ...]) -> None:
        """Also sees the calls of modules that have kept a reference to the original ``open``, as numpy has."""
        if event not in self._audited_events or getattr(self._thread_state, "has_resolved_read", False):
            return
        match event:
            case "open" | "sqlite3.connect" if path := self._find_script_path(args[0]):
                flags = args[2] if event == "open" else os.O_RDWR
                if not flags & (os.O_CREAT | os.O_WRONLY | DIRECTORY_FLAG):
                    if flags & os.O_RDWR:  # a machine may keep its own database
                        self._files.resolve(path, Access.READ)
                    else:
                        self._fetch_in_place(path)
                if flags & WRITE_FLAGS and not is_directory_unhooked(path):  # ``tempfile`` opens directories
                    self._files.record_write(path, is_append=bool(flags & os.O_APPEND))
            case "os.mkdir" if path := self._find_script_path(args[0], args[2]):
                self._files.record_new_directory(path)
            case "os.remove" | "shutil.rmtree" | "os.rename" if path := self._find_script_path(args[0], args[-1]):
                if event == "os.rename" and is_directory_unhooked(path):
                    self._files.fetch(Path(path))
                elif not os.access(path, os.F_OK):
                    self._files.resolve(path, Access.REMOVE if event == "os.remove" else Access.READ)
                self._files.record_removal(path)
            case "os.chdir" if path := self._find_script_path(args[0]):
                self._files.resolve(path, Access.READ)
            case _ if event in _SUBPROCESS_EVENTS and is_script_frame(sys._getframe(1)):
                self._files.record_subprocess()
        if event in ("os.rename", "os.link", "os.symlink") and (path := self._find_script_path(args[1], args[-1])):
            self._files.record_write(path)

    def _fetch_in_place(self, path: str) -> None:
        location = self._files.resolve(path, Access.READ).location
        if location != path and not os.path.exists(location):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if location != path and not os.path.isdir(location) and self._files.link(path) != path:
            raise DifferentInputsError(
                f"the script cannot read the first machine's {path} on {self._files.host_name}",
                why="that machine has a file of its own there, or no right to write one, and this reader cannot be "
                "given another path",
                fix=f"pass the reader open(PATH) in place of the path; or on that machine: cp {location} {path}",
            )


@dataclass(frozen=True)
class _RemoteEntry:
    """Mimics ``os.DirEntry`` for a file or directory that this machine has not fetched."""

    name: str
    path: str
    is_directory: bool

    def __fspath__(self) -> str:
        return self.path

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return self.is_directory

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return not self.is_directory

    def is_symlink(self) -> bool:
        return False

    is_junction = is_symlink

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self.path)

    def inode(self) -> int:
        return self.stat().st_ino


def _make_stat_result(file: FileStatus) -> os.stat_result:
    mode = stat.S_IFDIR | 0o755 if file.is_directory else stat.S_IFREG | 0o644
    fields = (mode, abs(hash(file.path)), 0, 1, user_id(), group_id(), file.size_bytes)
    times = [time for time in (file.mtime_ns // 10**9, file.mtime_ns / 1e9, file.mtime_ns) for _ in range(3)]
    return os.stat_result((*fields, *times))
