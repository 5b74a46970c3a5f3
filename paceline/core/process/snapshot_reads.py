"""Makes a process import and read the user's files as they were when the run started (``file_snapshot.py``).

| The file | The process gets |
|---|---|
| was written by the run | the file as it is |
| is a module | the snapshot |
| differs from the snapshot when the process starts | the snapshot, until the file changes again |
| changes while the process runs | the file as it is, with a warning: the script may be waiting for that change |
| differs, and the snapshot lacks its content | the file as it is, with a warning |

Paths stay as they are. ``open`` is replaced only in a process that starts with a file that differs.
"""

from __future__ import annotations

import builtins
import io
import linecache
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import wraps
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

from paceline.core.memory.channel import Closed
from paceline.core.process.file_snapshot import PROGRAM, WRITTEN, FileSnapshot, hash_of_file
from paceline.core.process.named_files import FILE_BYTES, TOTAL_BYTES
from paceline.core.process.user_traceback import is_users
from paceline.errors import warning
from paceline.system.system_calls import memfd_create

_REREAD, _TOLD = "reread", "told"  # marks: a worker has read the changed file; the user has been told of the file
_EVENTS = frozenset({"open", "os.rename", "os.remove", "os.truncate", "shutil.rmtree"})
_MAX_MARKS = 1000  # for files that the snapshot lacks, in each process
_NOT_KEPT = (
    f"a run keeps only text files and modules that the script names, up to {FILE_BYTES // 10**6} MB each and "
    f"{TOTAL_BYTES // 10**6} MB in all"
)
_NO_SUFFIX = "a file without a suffix may be a machine's own, so it is not replaced"
_stat = os.stat


def read_from(
    snapshot: FileSnapshot,
    directory: Path | None,
    who: str,
    tell: Callable[[str], None] | None = None,
    *,
    why_not: str = "",
) -> None:
    """Makes this process use the snapshot from now on. Call it once, before the script runs.

    ``directory``: the run's directory, if the process knows it. ``who``: the process's name in messages. ``tell``:
    shows the user a message; is called only in the main thread. ``why_not``: why the snapshot lacks contents.
    """
    if snapshot.script:
        SnapshotReads(snapshot, directory, who, tell, why_not or _NOT_KEPT).install()


class SnapshotReads:
    """Decides for each file whether this process gets the snapshot. A *key* is a file's path in the snapshot."""

    def __init__(
        self, snapshot: FileSnapshot, directory: Path | None, who: str, tell: Callable[[str], None] | None, why_not: str
    ) -> None:
        self._snapshot, self._who, self._tell, self._why_not = snapshot, who, tell, why_not
        self._directory = directory.resolve() if directory is not None and directory.is_dir() else None
        self._pid, self._started_ns, self._folder = os.getpid(), time.time_ns(), os.getcwd()
        self._hashes = snapshot.hashes | snapshot.data_hashes
        # A file's paths on this machine. The working directory may be elsewhere here, as in a host's copy.
        moved = {os.path.join(self._folder, os.path.relpath(key, snapshot.directory)): key for key in self._hashes}
        self._keys = {
            _located(path): key for path, key in (*zip(self._hashes, self._hashes, strict=True), *moved.items())
        }
        self._names = {os.path.basename(path) for path in self._keys}
        self._modules = {path for path, key in self._keys.items() if key in snapshot.contents and key.endswith(".py")}
        self._module_names = {part.removesuffix(".py") for path in self._modules for part in path.split(os.sep)}
        self._versions = {path: _version(path) for path in self._keys}  # of each file, when this process started
        self._stale = {path for path, key in self._keys.items() if key in snapshot.contents and self._differs(path)}
        self._marks = set[tuple[str, str]]()  # those that this process has set
        self._imported = {snapshot.script}  # keys of the files that this process has run
        self._regenerated = set[str]()  # keys of the files that this process has run, and then written
        self._checked = dict[str, object]()  # path -> the version that was compared last
        self._inside = threading.local()  # ``is_busy`` is True while this class opens files itself

    def install(self) -> None:
        self._patch_imports()
        if self._stale:
            self._patch_open()
        sys.addaudithook(self._audit_hook())

    # --- which version ---

    def _path(self, file: object) -> str | None:
        """Returns the path in ``_keys`` of what the script has passed to ``open``, or None."""
        if not isinstance(file, str | bytes | os.PathLike) or os.path.basename(os.fsdecode(file)) not in self._names:
            return None
        path = _located(os.fsdecode(file))
        return path if path in self._keys else None

    def _differs(self, path: str) -> bool:
        return hash_of_file(path) != self._hashes[self._keys[path]]

    def _is_code(self, path: str) -> bool:
        return path in self._modules or self._keys[path] == self._snapshot.script

    def _content(self, path: str) -> bytes | None:
        """Returns the snapshot's content of a file, or None if the process is to read the file as it is."""
        key = self._keys[path]
        if key in self._regenerated or self._has(WRITTEN, key):
            return None
        if not self._is_code(path):
            version = _version(path)
            if path not in self._stale or version != self._versions[path] or self._has(_REREAD, key):
                return None
            if self._directory is None and version is not None and version[-1] > self._snapshot.taken_ns:
                return None  # an earlier worker on this machine may have written the file, and could leave no mark
        return self._snapshot.contents.get(key)

    def _replacement_content(self, file: object) -> bytes | None:
        """Returns the snapshot's content if it replaces the file's, and tells the user. Else returns None."""
        path = self._path(file)
        if path is None or (content := self._content(path)) is None or not self._quietly(self._differs, path):
            return None
        is_there, key = _version(path) is not None, self._keys[path]
        if is_there or not self._is_code(path):
            what = f"{self._shown(key)} {'is different' if is_there else 'is missing'} where {self._who} runs"
            self._notify_once(key, f"note: {what}; {self._who} gets the file as it was when the run started")
        return content

    # --- imports ---

    def _patch_imports(self) -> None:
        """Changes Python's own loader, so that tracebacks have no frames of paceline, and all import hooks use it."""
        get_data, path_stats, open_code = SourceFileLoader.get_data, SourceFileLoader.path_stats, io.open_code

        def stats(loader: SourceFileLoader, path: str) -> Any:
            if self._source(path) is not None:
                raise OSError  # makes the loader neither read nor write a .pyc file
            return path_stats(loader, path)

        def data(loader: SourceFileLoader, path: str) -> bytes:
            return get_data(loader, path) if (content := self._replacement_content(path)) is None else content

        def code(path: str) -> Any:
            return open_code(path) if (content := self._source(path)) is None else io.BytesIO(content)

        SourceFileLoader.path_stats, SourceFileLoader.get_data, io.open_code = stats, data, code  # type: ignore[method-assign,assignment]
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)

    def _source(self, file: str) -> bytes | None:
        """Returns ``_replacement_content`` of a module, and puts it into ``linecache`` for tracebacks."""
        path = self._path(file)
        if path is None or self._keys[path] not in self._snapshot.contents:
            if is_users(file):
                self._quietly(self._check, file)
            return None
        self._imported.add(self._keys[path])
        linecache.cache.pop(file, None)
        if (content := self._content(path)) is not None:
            with suppress(SyntaxError, UnicodeDecodeError):
                # Without a time of modification, linecache never reads the file again.
                linecache.cache[file] = (len(content), None, io.StringIO(decode_source(content)).readlines(), file)
        return self._replacement_content(file)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Finds the snapshot's modules that this machine lacks. Part of ``sys.meta_path``."""
        last = name.rpartition(".")[2]
        if last not in self._module_names or ((found := PathFinder.find_spec(name, path)) and found.origin):
            return None
        stems = [os.path.join(entry or os.getcwd(), last) for entry in (sys.path if path is None else path)]
        for file in (stem + end for stem in stems for end in (f"{os.sep}__init__.py", ".py")):
            if (located := _located(file)) in self._modules and self._content(located) is not None:
                return spec_from_file_location(name, file)
        directories = [stem for stem in stems if any(map(_is_in(os.path.realpath(stem)), self._modules))]
        if found is not None or not directories:
            return None
        namespace = ModuleSpec(name, None, is_package=True)
        namespace.submodule_search_locations = directories
        return namespace

    # --- other files ---

    def _patch_open(self) -> None:
        plain_open = builtins.open

        @wraps(plain_open)
        def snapshot_open(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
            content = self._replacement_content(file) if {*mode} <= {*"rbt"} else None
            if content is None:
                return plain_open(file, mode, *args, **kwargs)
            opened = plain_open(_in_memory(content), mode, *args, **kwargs)
            buffer: Any = getattr(opened, "buffer", opened)
            getattr(buffer, "raw", buffer).name = os.fspath(file)
            return opened

        def snapshot_stat(path: Any, **kwargs: Any) -> os.stat_result:
            """Makes missing modules and settings files exist. Not others: a script may wait until a lock is gone."""
            try:
                return _stat(path, **kwargs)
            except FileNotFoundError:
                found = None if kwargs.get("dir_fd") else self._path(path)
                if found is None or not found.endswith(PROGRAM) or (content := self._content(found)) is None:
                    raise
            with plain_open(_in_memory(content), "rb") as file:
                return os.fstat(file.fileno())

        builtins.open = io.open = snapshot_open
        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            functions.add(snapshot_stat)
        os.stat = snapshot_stat

    def _audit_hook(self) -> Callable[[str, tuple[Any, ...]], None]:
        def audit_hook(event: str, args: tuple[Any, ...]) -> None:
            if event in _EVENTS and not getattr(self._inside, "is_busy", False):
                self._quietly(self._on_file_event, event, args)

        return audit_hook

    def _quietly(self, function: Callable[..., Any], *args: Any) -> Any:
        """Calls a function, while the audit hook ignores this thread. Returns None for a path that is invalid."""
        was_busy, self._inside.is_busy = getattr(self._inside, "is_busy", False), True
        try:
            return function(*args)
        except (OSError, ValueError):
            return None
        finally:
            self._inside.is_busy = was_busy

    def _on_file_event(self, event: str, args: tuple[Any, ...]) -> None:
        """Called before Python opens, renames or deletes a file."""
        if event == "os.remove" and args[1] not in (None, -1):
            return  # the name is relative to another folder, as within ``shutil.rmtree``
        for file in args[: 2 if event == "os.rename" else 1]:
            if not isinstance(file, str | bytes | os.PathLike):
                continue
            name = os.fsdecode(file)
            if event in ("os.rename", "shutil.rmtree"):  # these may get folders
                for path in filter(_is_in(os.path.realpath(name)), self._keys):
                    self._writes(path)
            if event != "open" or args[2] & (os.O_WRONLY | os.O_RDWR):
                self._writes(name)
            elif not name.endswith(".py"):
                self._check(name)

    def _writes(self, file: str) -> None:
        if (path := self._path(file)) is None:
            if len(self._marks) < _MAX_MARKS and (key := self._key_outside_snapshot(file)) is not None:
                self._set(WRITTEN, key)
        elif self._keys[path] in self._imported:
            self._regenerated.add(self._keys[path])  # a new process runs the old version first, as this one has
        else:
            self._set(WRITTEN, self._keys[path])

    def _check(self, file: str) -> None:
        """Warns if the process is about to read a file that is not as it was when the run started."""
        if (path := self._path(file)) is None:
            # Only a change before this process started is certain to make it differ from the others.
            key = self._key_outside_snapshot(file)
            if key is None or not (key.endswith(".py") or key.startswith(self._snapshot.directory + os.sep)):
                return
            if not self._snapshot.taken_ns < _stat(file).st_mtime_ns < self._started_ns:
                return
        else:
            key, version = self._keys[path], _version(path)
            if version is None or self._checked.get(path) == version:
                return
            self._checked[path] = version
            if key in self._snapshot.data_hashes and version != self._versions[path]:
                return  # the run may have written the file in C
            if key in self._regenerated or not self._differs(path):
                return
        if self._has(WRITTEN, key):
            return
        why = self._why_not if Path(key).suffix or key in self._snapshot.data_hashes else _NO_SUFFIX
        if path is not None and key in self._snapshot.contents:
            why = "paceline cannot replace the file for the code that reads it"
            if _version(path) != self._versions[path]:
                why = "the file has changed while the script ran, and the script may depend on that change"
                self._set(_REREAD, key)
        what = f"{self._who} reads {self._shown(key)}, which is not as it was when the run started"
        fix = "if workers must agree on this file, give all the same one, and change only a copy while they train"
        self._notify_once(key, warning(what, why=why, fix=fix))

    def _key_outside_snapshot(self, file: str) -> str | None:
        """Returns the key that a module or settings file of the user would have in the snapshot; None for others."""
        if not file.endswith(PROGRAM):
            return None
        path = Path(os.path.abspath(file))
        relative = os.path.relpath(path, self._folder)
        is_hidden = any(part.startswith(".") and part != ".." for part in relative.split(os.sep))
        is_in_run_directory = self._directory is not None and path.is_relative_to(self._directory)
        if (
            is_hidden or is_in_run_directory or not is_users(str(path)) or "torchinductor" in relative
        ):  # torch.compile's cache
            return None
        return os.path.normpath(os.path.join(self._snapshot.directory, relative))

    # --- marks and messages ---

    def _has(self, kind: str, key: str) -> bool:
        if (kind, key) in self._marks:
            return True
        return self._directory is not None and os.path.exists(self._snapshot.mark(self._directory, kind, key))

    def _set(self, kind: str, key: str) -> bool:
        """Sets a mark for all processes that see the run's directory. Returns False if it was set before."""
        if (kind, key) in self._marks:
            return False
        self._marks.add((kind, key))
        if self._directory is not None:
            mark = self._snapshot.mark(self._directory, kind, key)
            try:
                mark.parent.mkdir(exist_ok=True)
                mark.touch(exist_ok=False)
            except OSError as error:
                return not isinstance(error, FileExistsError)
        return True

    def _shown(self, key: str) -> str:
        return os.path.relpath(key, self._snapshot.directory)

    def _notify_once(self, key: str, text: str) -> None:
        """Tells the user once for each file. Other threads, and processes of a DataLoader, write to the log."""
        if not self._set(f"{_TOLD}-{text.partition(':')[0]}", key):
            return
        with suppress(Closed, OSError):
            if self._tell and os.getpid() == self._pid and threading.current_thread() is threading.main_thread():
                self._tell(text)
            else:
                os.write(2, f"paceline: {text}\n".encode(errors="replace"))


def _located(file: str) -> str:
    """Returns a file's absolute path. Resolves symbolic links among its folders; the file itself may stay a link."""
    directory, name = os.path.split(file)
    return os.path.join(os.path.realpath(directory), name)


def _is_in(directory: str) -> Callable[[str], bool]:
    return lambda path: path.startswith(directory + os.sep)


def _version(path: str) -> tuple[int, int, int] | None:
    """Returns a file's inode, size and time of modification; None if it does not exist."""
    try:
        found = _stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns


def _in_memory(content: bytes) -> int:
    """Returns the descriptor of a file in memory that has this content."""
    descriptor = memfd_create("paceline-file")
    os.pwrite(descriptor, content, 0)
    return descriptor
