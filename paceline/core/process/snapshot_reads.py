"""Makes a process import and read the user's files as they were when the run started (``file_snapshot.py``).

| The file | The process gets |
|---|---|
| was written by the run | the file as it is |
| is a module | the snapshot |
| differs from the snapshot when the process starts | the snapshot, until the file changes again |
| changes while the process runs | the file as it is, with a warning: the script may be waiting for that change |
| differs, and the snapshot lacks its content | the file as it is, with a warning |

On several machines, ``input_recorder.py`` reports the files that differed before the run started.
Paths stay as they are. ``open`` is patched only if some file differs from the snapshot when the process starts.
"""

from __future__ import annotations

import io
import linecache
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

from paceline.core.memory.channel import ChannelClosedError
from paceline.core.patches import patch_list
from paceline.core.process import file_sharing, input_recorder
from paceline.core.process.file_snapshot import PROGRAM_SUFFIXES, WRITTEN_MARKER, FileSnapshot, hash_file
from paceline.core.process.input_fingerprints import CHECK_THREAD_NAME
from paceline.core.process.referenced_files import MAX_FILE_BYTES, MAX_TOTAL_BYTES
from paceline.core.process.user_traceback import is_user_file
from paceline.errors import format_warning
from paceline.system.file_io import write_at
from paceline.system.paths import normpath, relpath
from paceline.system.system_calls import memfd_create

# Kinds of marker: a worker has read the changed file; the user has been notified about the file.
_REREAD_MARKER = "reread"
_NOTIFIED_MARKER = "told"
_AUDITED_EVENTS = frozenset({"open", "os.mkdir", "os.rename", "os.remove", "os.truncate", "shutil.rmtree"})
_MAX_MARKERS = 1000  # the most markers that one process sets for files outside the snapshot
_NOT_KEPT_REASON = (
    f"a run keeps only text files and modules that the script names, up to {MAX_FILE_BYTES // 10**6} MB each and "
    f"{MAX_TOTAL_BYTES // 10**6} MB in all"
)
_NO_SUFFIX_REASON = "a file without a suffix may be a machine's own, so it is not replaced"
_original_stat = os.stat


def install_snapshot_reads(
    snapshot: FileSnapshot,
    directory: Path | None,
    process_name: str,
    notify_user: Callable[[str], None] | None = None,
    *,
    no_content_reason: str = "",
) -> None:
    """Makes this process use the snapshot from now on. Call it once, before the script runs.

    ``directory``: the run's directory, if the process knows it. ``process_name``: the process's name in messages.
    ``notify_user``: shows the user a message, and is called only in the main thread. ``no_content_reason``: why the
    snapshot lacks contents.
    """
    if snapshot.script:
        SnapshotFileHooks(
            snapshot, directory, process_name, notify_user, no_content_reason or _NOT_KEPT_REASON
        ).install()


class SnapshotFileHooks:
    """Decides for each file whether this process gets the snapshot. A *key* is a file's path in the snapshot."""

    def __init__(
        self,
        snapshot: FileSnapshot,
        directory: Path | None,
        process_name: str,
        notify_user: Callable[[str], None] | None,
        no_content_reason: str,
    ) -> None:
        self._snapshot = snapshot
        self._process_name = process_name
        self._notify_user = notify_user
        self._no_content_reason = no_content_reason
        self._run_directory = directory.resolve() if directory is not None and directory.is_dir() else None
        self._pid = os.getpid()
        self._process_start_ns = time.time_ns()
        self._cwd = os.getcwd()
        self._snapshot_hash_by_key = snapshot.hashes | snapshot.data_hashes
        # Map each file's paths on this host to its key. The working directory may differ from the snapshot's, as on a
        # remote host.
        moved = {os.path.join(self._cwd, relpath(key, snapshot.directory)): key for key in self._snapshot_hash_by_key}
        self._snapshot_key_by_local_path = {
            _resolve_parent_links(path): key
            for path, key in (*zip(self._snapshot_hash_by_key, self._snapshot_hash_by_key, strict=True), *moved.items())
        }
        self._tracked_basenames = {os.path.basename(path) for path in self._snapshot_key_by_local_path}
        self._module_paths = {
            path
            for path, key in self._snapshot_key_by_local_path.items()
            if key in snapshot.contents and key.endswith(".py")
        }
        self._module_names = {part.removesuffix(".py") for path in self._module_paths for part in path.split(os.sep)}
        # Path -> the file's inode, size and modification time when this process started.
        self._initial_file_version_by_path = {
            path: _file_stat_signature(path) for path in self._snapshot_key_by_local_path
        }
        self._paths_differing_at_start = {
            path
            for path, key in self._snapshot_key_by_local_path.items()
            if key in snapshot.contents and self._differs_from_snapshot(path)
        }
        self._markers_set_by_this_process = set[tuple[str, str]]()
        self._imported_files = {snapshot.script}  # keys of the files that this process has run
        self._rewritten_modules = set[str]()  # keys of the files that this process has run and later overwritten
        self._checked_file_version_by_path = dict[str, object]()  # path -> the version that was compared last
        self._audit_reentrancy_guard = threading.local()  # ``is_busy`` is True while this class opens files itself

    def install(self) -> None:
        self._patch_imports()
        if self._paths_differing_at_start:
            patch_list.SNAPSHOT_READS.wrap("open", self._open_snapshot)
            patch_list.SNAPSHOT_READS.wrap("stat", self._stat_snapshot)
        patch_list.SNAPSHOT_IMPORTS.register("addaudithook", self._make_audit_hook())

    # --- which version ---

    def _resolve_if_tracked(self, file: object) -> str | None:
        """Returns the resolved path of an argument of ``open`` if the snapshot covers that file, else None."""
        if (
            not isinstance(file, str | bytes | os.PathLike)
            or os.path.basename(os.fsdecode(file)) not in self._tracked_basenames
        ):
            return None
        path = _resolve_parent_links(os.fsdecode(file))
        return path if path in self._snapshot_key_by_local_path else None

    def _differs_from_snapshot(self, path: str) -> bool:
        return hash_file(path) != self._snapshot_hash_by_key[self._snapshot_key_by_local_path[path]]

    def _is_module_or_script(self, path: str) -> bool:
        return path in self._module_paths or self._snapshot_key_by_local_path[path] == self._snapshot.script

    def _snapshot_content(self, path: str) -> bytes | None:
        """Returns the snapshot's content of a file, or None if the process is to read the file as it is."""
        key = self._snapshot_key_by_local_path[path]
        if key in self._rewritten_modules or self._has_marker(WRITTEN_MARKER, key):
            return None
        if not self._is_module_or_script(path):
            version = _file_stat_signature(path)
            if (
                path not in self._paths_differing_at_start
                or version != self._initial_file_version_by_path[path]
                or self._has_marker(_REREAD_MARKER, key)
                or file_sharing.current.is_saved(path)
            ):
                return None
            if self._run_directory is None and version is not None and version[-1] > self._snapshot.taken_ns:
                # An earlier worker on this host may have written the file; without a run directory, it could leave no
                # marker.
                return None
        return self._snapshot.contents.get(key)

    def _snapshot_content_if_changed(self, file: object) -> bytes | None:
        """If the snapshot's content replaces a changed file, notifies the user and returns that content; else None."""
        path = self._resolve_if_tracked(file)
        if (
            path is None
            or (content := self._snapshot_content(path)) is None
            or not self._call_unaudited(self._differs_from_snapshot, path)
        ):
            return None
        exists = _file_stat_signature(path) is not None
        key = self._snapshot_key_by_local_path[path]
        if exists or not self._is_module_or_script(path):
            what = (
                f"{self._relative_display_path(key)} {'is different' if exists else 'is missing'} where "
                f"{self._process_name} runs"
            )
            self._notify_user_once_per_file(
                key, "note", f"note: {what}; {self._process_name} gets the file as it was when the run started"
            )
        return content

    # --- imports ---

    def _patch_imports(self) -> None:
        """Patches Python's module loader, so all import hooks use the patch and tracebacks have no paceline frames."""
        get_data = SourceFileLoader.get_data
        path_stats = SourceFileLoader.path_stats
        open_code = io.open_code

        def patched_path_stats(loader: SourceFileLoader, path: str) -> Any:
            if self._snapshot_source_if_changed(path) is not None:
                raise OSError  # makes the loader neither read nor write a .pyc file
            return path_stats(loader, path)

        def patched_get_data(loader: SourceFileLoader, path: str) -> bytes:
            return get_data(loader, path) if (content := self._snapshot_content_if_changed(path)) is None else content

        def patched_open_code(path: str) -> Any:
            return (
                open_code(path) if (content := self._snapshot_source_if_changed(path)) is None else io.BytesIO(content)
            )

        patch_list.SNAPSHOT_IMPORTS.replace("path_stats", patched_path_stats)
        patch_list.SNAPSHOT_IMPORTS.replace("get_data", patched_get_data)
        patch_list.SNAPSHOT_IMPORTS.replace("open_code", patched_open_code)
        patch_list.SNAPSHOT_IMPORTS.register("meta_path.insert", sys.meta_path.index(PathFinder), self)

    def _snapshot_source_if_changed(self, file: str) -> bytes | None:
        """Returns ``_snapshot_content_if_changed`` of a module, and puts it into ``linecache`` for tracebacks."""
        path = self._resolve_if_tracked(file)
        if path is None or self._snapshot_key_by_local_path[path] not in self._snapshot.contents:
            if is_user_file(file):
                self._call_unaudited(self._warn_if_changed, file)
            return None
        self._imported_files.add(self._snapshot_key_by_local_path[path])
        linecache.cache.pop(file, None)
        if (content := self._snapshot_content(path)) is not None:
            with suppress(SyntaxError, UnicodeDecodeError):
                # Without a time of modification, linecache never reads the file again.
                linecache.cache[file] = (len(content), None, io.StringIO(decode_source(content)).readlines(), file)
        return self._snapshot_content_if_changed(file)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Finds the snapshot's modules that this host lacks. Part of ``sys.meta_path``."""
        leaf_name = name.rpartition(".")[2]
        if leaf_name not in self._module_names or ((spec := PathFinder.find_spec(name, path)) and spec.origin):
            return None
        stems = [os.path.join(entry or os.getcwd(), leaf_name) for entry in (sys.path if path is None else path)]
        for file in (stem + suffix for stem in stems for suffix in (f"{os.sep}__init__.py", ".py")):
            if (located := _resolve_parent_links(file)) in self._module_paths and self._snapshot_content(
                located
            ) is not None:
                return spec_from_file_location(name, file)
        directories = [
            stem for stem in stems if any(map(_in_directory_predicate(os.path.realpath(stem)), self._module_paths))
        ]
        if spec is not None or not directories:
            return None
        namespace = ModuleSpec(name, None, is_package=True)
        namespace.submodule_search_locations = directories
        return namespace

    # --- other files ---

    def _open_snapshot(
        self, original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any
    ) -> Any:
        content = self._snapshot_content_if_changed(file) if {*mode} <= {*"rbt"} else None
        if content is None:
            return original(file, mode, *args, **kwargs)
        if input_recorder.current_recorder is not None:
            input_recorder.current_recorder.note_replaced_file(os.fsdecode(file))
        opened = original(_create_memory_file(content), mode, *args, **kwargs)
        buffer: Any = getattr(opened, "buffer", opened)
        getattr(buffer, "raw", buffer).name = os.fspath(file)
        return opened

    def _stat_snapshot(self, original: Callable[..., os.stat_result], path: Any, **kwargs: Any) -> os.stat_result:
        """Makes ``stat`` find the snapshot's modules and settings files even if they are missing on disk. Other files
        stay missing, since a script may be waiting for a lock file to disappear."""
        try:
            return original(path, **kwargs)
        except FileNotFoundError:
            tracked_path = None if kwargs.get("dir_fd") else self._resolve_if_tracked(path)
            if (
                tracked_path is None
                or not tracked_path.endswith(PROGRAM_SUFFIXES)
                or (content := self._snapshot_content(tracked_path)) is None
            ):
                raise
        with io.FileIO(_create_memory_file(content)) as file:
            return os.fstat(file.fileno())

    def _make_audit_hook(self) -> Callable[[str, tuple[Any, ...]], None]:
        events = _AUDITED_EVENTS  # the hook outlives this module's variables at exit

        def audit_hook(event: str, args: tuple[Any, ...]) -> None:
            if event in events and not getattr(self._audit_reentrancy_guard, "is_busy", False):
                self._call_unaudited(self._handle_file_audit_event, event, args)

        return audit_hook

    def _call_unaudited(self, function: Callable[..., Any], *args: Any) -> Any:
        """Calls a function with the audit hook disabled in this thread. Returns None if the path is invalid."""
        was_busy = getattr(self._audit_reentrancy_guard, "is_busy", False)
        self._audit_reentrancy_guard.is_busy = True
        try:
            return function(*args)
        except (OSError, ValueError):
            return None
        finally:
            self._audit_reentrancy_guard.is_busy = was_busy

    def _handle_file_audit_event(self, event: str, args: tuple[Any, ...]) -> None:
        """Called before Python opens, renames or deletes a file, or creates a directory."""
        if event == "os.mkdir":
            self._record_new_directory(os.fsdecode(args[0]))
            return
        if event == "os.remove" and args[1] not in (None, -1):
            return  # the name is relative to another directory, as within ``shutil.rmtree``
        for file in args[: 2 if event == "os.rename" else 1]:
            if not isinstance(file, str | bytes | os.PathLike):
                continue
            name = os.fsdecode(file)
            if event in ("os.rename", "shutil.rmtree"):  # these may operate on whole directories
                for path in filter(_in_directory_predicate(os.path.realpath(name)), self._snapshot_key_by_local_path):
                    self._record_write(path)
            if event != "open" or args[2] & (os.O_WRONLY | os.O_RDWR):
                self._record_write(name)
            elif not name.endswith(".py") and threading.current_thread().name != CHECK_THREAD_NAME:
                self._warn_if_changed(name)

    def _record_new_directory(self, directory: str) -> None:
        """Native code, such as that of tokenizers, writes without an audit event. So all new files in a directory that
        the run has created count as its own."""
        has_room = len(self._markers_set_by_this_process) < _MAX_MARKERS
        if has_room and not os.access(directory, os.F_OK) and (key := self._untracked_key(directory)) is not None:
            self._set_marker(WRITTEN_MARKER, key)

    def _record_write(self, file: str) -> None:
        if (path := self._resolve_if_tracked(file)) is None:
            if (
                len(self._markers_set_by_this_process) < _MAX_MARKERS
                and (key := self._untracked_file_key(file)) is not None
            ):
                self._set_marker(WRITTEN_MARKER, key)
        elif self._snapshot_key_by_local_path[path] in self._imported_files:
            # Set no marker: a new process must first run the old version of the module, as this process did.
            self._rewritten_modules.add(self._snapshot_key_by_local_path[path])
        else:
            self._set_marker(WRITTEN_MARKER, self._snapshot_key_by_local_path[path])

    def _warn_if_changed(self, file: str) -> None:
        """Warns if the process is about to read a file that is not as it was when the run started."""
        if (path := self._resolve_if_tracked(file)) is None:
            # The file is not in the snapshot. Warn only if it changed after the run started but before this process
            # started: only then does this process certainly see a different version from the other processes.
            key = self._untracked_file_key(file)
            if key is None or not (key.endswith(".py") or key.startswith(f"{self._snapshot.directory}/")):
                return
            is_new = self._snapshot.taken_ns < _original_stat(file).st_mtime_ns < self._process_start_ns
            if not is_new or self._has_marker(WRITTEN_MARKER, os.path.dirname(key)):
                return
        else:
            key = self._snapshot_key_by_local_path[path]
            version = _file_stat_signature(path)
            if version is None or self._checked_file_version_by_path.get(path) == version:
                return
            self._checked_file_version_by_path[path] = version
            if key in self._snapshot.data_hashes and version != self._initial_file_version_by_path[path]:
                return  # C code in this run may have written the file
            if key in self._rewritten_modules or not self._differs_from_snapshot(path):
                return
            recorder = input_recorder.current_recorder
            if recorder is not None and version[-1] <= self._snapshot.taken_ns and recorder.add_file(file):
                return  # this machine had another file from the start, which the comparison of inputs reports
        if self._has_marker(WRITTEN_MARKER, key) or file_sharing.current.is_saved(os.path.abspath(file)):
            return
        why = self._no_content_reason if Path(key).suffix or key in self._snapshot.data_hashes else _NO_SUFFIX_REASON
        if path is not None and key in self._snapshot.contents:
            why = "paceline cannot replace the file for the code that reads it"
            if _file_stat_signature(path) != self._initial_file_version_by_path[path]:
                why = "the file has changed while the script ran, and the script may depend on that change"
                self._set_marker(_REREAD_MARKER, key)
        what = (
            f"{self._process_name} reads {self._relative_display_path(key)}, which is not as it was when the run "
            f"started"
        )
        if input_recorder.current_recorder is not None:
            input_recorder.current_recorder.note_reported_file(file)
        fix = "if workers must agree on this file, give all the same one, and change only a copy while they train"
        self._notify_user_once_per_file(key, "warning", format_warning(what, why=why, fix=fix))

    def _untracked_file_key(self, file: str) -> str | None:
        """Returns the key that a user's module or settings file would have in the snapshot; None for other files."""
        return self._untracked_key(file) if file.endswith(PROGRAM_SUFFIXES) else None

    def _untracked_key(self, file: str) -> str | None:
        path = Path(os.path.abspath(file))
        relative = relpath(path, self._cwd)
        is_hidden = any(part.startswith(".") and part != ".." for part in relative.split("/"))
        is_in_run_directory = self._run_directory is not None and path.is_relative_to(self._run_directory)
        if (
            is_hidden or is_in_run_directory or not is_user_file(str(path)) or "torchinductor" in relative
        ):  # torch.compile's cache
            return None
        return normpath(os.path.join(self._snapshot.directory, relative))

    # --- markers and messages ---

    def _has_marker(self, kind: str, key: str) -> bool:
        if (kind, key) in self._markers_set_by_this_process:
            return True
        return self._run_directory is not None and os.path.exists(
            self._snapshot.marker_path(self._run_directory, kind, key)
        )

    def _set_marker(self, kind: str, key: str) -> bool:
        """Sets a marker for all processes that see the run's directory. Returns False if it was set before."""
        if (kind, key) in self._markers_set_by_this_process:
            return False
        self._markers_set_by_this_process.add((kind, key))
        if self._run_directory is not None:
            marker = self._snapshot.marker_path(self._run_directory, kind, key)
            try:
                marker.parent.mkdir(exist_ok=True)
                marker.touch(exist_ok=False)
            except OSError as error:
                return not isinstance(error, FileExistsError)
        return True

    def _relative_display_path(self, key: str) -> str:
        return relpath(key, self._snapshot.directory)

    def _notify_user_once_per_file(self, key: str, kind: str, text: str) -> None:
        """Notifies the user once per file and kind. From other threads and DataLoader processes, writes to the log."""
        if not self._set_marker(f"{_NOTIFIED_MARKER}-{kind}", key):
            return
        with suppress(ChannelClosedError, OSError):
            if self._notify_user and os.getpid() == self._pid and threading.current_thread() is threading.main_thread():
                self._notify_user(text)
            else:
                os.write(2, f"paceline: {text}\n".encode(errors="replace"))


def _resolve_parent_links(file: str) -> str:
    """Returns a file's absolute path. Resolves symbolic links in its directories, but not in the file name itself."""
    directory, name = os.path.split(file)
    return os.path.join(os.path.realpath(directory), name)


def _in_directory_predicate(directory: str) -> Callable[[str], bool]:
    return lambda path: path.startswith(directory + os.sep)


def _file_stat_signature(path: str) -> tuple[int, int, int] | None:
    """Returns a file's inode, size and time of modification; None if it does not exist."""
    try:
        status = _original_stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


def _create_memory_file(content: bytes) -> int:
    descriptor = memfd_create("paceline-file")
    write_at(descriptor, content, 0)
    return descriptor
