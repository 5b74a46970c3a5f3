"""Tells the coordinator which files a worker has written or removed, at its next collective call or step. Until then a
file may be incomplete, and other machines do not see it. Serves these files, until the script ends.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

from paceline.errors import HostError
from paceline.hosts.files import file_requests as requests
from paceline.hosts.files.disk_source import DiskSource
from paceline.hosts.files.file_listing import UNLIMITED_DEPTH, is_withheld, walk_files
from paceline.hosts.files.file_requests import FileConnection, FileFrame
from paceline.hosts.files.local_copies import LocalCopies, Owner
from paceline.hosts.files.script_file_client import ScriptFileClient
from paceline.network.link import LinkEndedError
from paceline.protocol.hosts.file_plan import (
    CACHE_ROOTS,
    WEIGHT_SUFFIXES,
    PathRole,
    is_hidden_below,
    is_within,
    path_below,
    translate_path,
)
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.protocol.hosts.saved_files import SavedFile, Writer
from paceline.run_lock import AGENTS_DIRECTORY
from paceline.system.file_clock import change_time_ns
from paceline.system.paths import realpath

_MAX_WATCHED_PATHS = 100
_LAST_RECONNECT_TIMEOUT_S = 5.0  # short, since the script may have ended because the coordinator is lost
_LIBRARY_PATH_PATTERN = re.compile(r"/(__pycache__|torchinductor|pymp-|\.paceline-)|\.lock$")


class _PendingPath(NamedTuple):
    depth: int
    is_overwritten: bool


class SavePublisher:
    """``run_start_ns``: by the clock of this machine's files. Hold the client's lock for ``publish`` and ``finish``."""

    def __init__(
        self, client: ScriptFileClient, copies: LocalCopies, run_start_ns: int, get_writer: Callable[[], Writer]
    ) -> None:
        self._client = client
        self._copies = copies
        self._plan = client.source.plan
        self._run_start_ns = run_start_ns
        self._get_writer = get_writer
        self._roots = client.roots
        self._is_on_source = client.is_on_source
        self._pending_by_path = dict[str, _PendingPath]()
        self._removed_names = list[str]()
        self._published_by_path = dict[str, SavedFile]()
        watched = [*self._plan.role_by_path][:_MAX_WATCHED_PATHS] if self._is_on_source else []
        self._ctime_ns_by_watched_path = dict.fromkeys(watched, 0)
        self._has_changed_inputs = False
        self._server_thread: threading.Thread | None = None
        self.has_stepped = False

    def record_write(self, path: str, *, is_append: bool = False) -> None:
        """Notes a file that is opened for writing, or a file or directory that is moved to ``path``."""
        is_known = path in self._published_by_path or path in self._pending_by_path
        if not (is_append and is_known) and self._is_script_path(path):
            self._pending_by_path[path] = _PendingPath(UNLIMITED_DEPTH, not is_append)

    def record_directory(self, path: str) -> None:
        """Notes a directory into which a native library, such as tokenizers, may write without the hooks."""
        if self._is_script_path(path):
            self._pending_by_path.setdefault(path, _PendingPath(1, is_overwritten=False))

    def record_save(self, path: str) -> None:
        """Notes a file of weights. Worker 0's counts wherever it is, so that a reader learns why it does not travel."""
        if not self._get_writer().rank or self._is_script_path(path):
            self._pending_by_path[path] = _PendingPath(0, is_overwritten=True)

    def record_subprocess(self) -> None:
        self._has_changed_inputs |= self._is_on_source

    def record_removal(self, path: str) -> None:
        is_input = self._plan.serves_input(path) and not self._plan.find_cache(path)
        is_temporary = path in self._pending_by_path and os.path.isfile(path)
        self._has_changed_inputs |= self._is_on_source and is_input and not is_temporary
        if (path in self._published_by_path or not is_temporary) and self._is_script_path(path):
            self._removed_names.append(self._translate(path))
            for each in [*self._published_by_path] if os.path.isdir(path) else [path]:
                if is_within(each, path):
                    self._published_by_path.pop(each, None)

    def publish_unseen_changes(self) -> None:
        """Publishes what native code, a subprocess or a killed worker 0 may have written. Raises HostError."""
        for path, known_ns in self._ctime_ns_by_watched_path.items():
            with suppress(OSError):
                if (ctime_ns := change_time_ns(os.stat(path))) != known_ns:
                    self._ctime_ns_by_watched_path[path] = ctime_ns
                    if os.path.isfile(path) or (not known_ns and self._plan.role_by_path[path] is PathRole.OUTPUT):
                        self.record_write(path, is_append=True)
        if self._has_changed_inputs and self._plan.has_shared_data:
            self._has_changed_inputs = False
            self._client.call(requests.PublishSavedFiles(self._get_writer(), has_changed_inputs=True), None)

    def publish(self) -> None:
        """Raises HostError."""
        changes = self._pop_changes()
        removed, self._removed_names = self._removed_names, []
        self._published_by_path |= changes
        files = {self._translate(path): file for path, file in changes.items()}
        if files:
            self._client.saved_files.add({name: file.mtime_ns for name, file in files.items()})
        is_first_machine = self._is_on_source and not self._client.source.is_after_failover
        for file in changes.values():
            if file.mtime_ns and not is_first_machine:
                self._copies.mark_written(file.location, is_only_copy=True)
        if self._client.saved_files.mtime_ns_by_path and not (self._is_on_source or self._server_thread):
            self._server_thread = threading.Thread(target=self._serve, args=(self._reverse_connection(),), daemon=True)
            self._server_thread.start()
        if files or removed:
            self._client.call(requests.PublishSavedFiles(self._get_writer(), files, removed), None)

    def finish(self) -> None:
        """Blocks until the coordinator has fetched this machine's files. Raises HostError."""
        self._client.reconnect_timeout_s = _LAST_RECONNECT_TIMEOUT_S
        if self._roots["copy"] != "/":
            for path in self._iter_unseen_files():
                self.record_write(path, is_append=True)
        self.publish()
        if self._server_thread is not None:
            answer = self._client.call(requests.CollectSavedFiles(self._get_writer()), dict[str, bool])
            locations = {file.location for file in self._published_by_path.values() if file.mtime_ns}
            for location in locations.union(answer):
                self._copies.mark_written(location, is_only_copy=not answer.get(location, True))

    def wait_until_served(self) -> None:
        """Blocks worker 0 until the run's end, since others may still need a file that was not collected."""
        if self._server_thread is not None and not self._get_writer().rank:
            self._server_thread.join()

    def _translate(self, path: str) -> str:
        return translate_path(path, self._roots, self._plan.roots)[0]

    def _is_script_path(self, path: str) -> bool:
        if path in self._roots.values() or any(is_within(path, self._roots[name]) for name in CACHE_ROOTS):
            return False
        root = max((root for root in self._roots.values() if is_within(path, root)), key=len, default="")
        directory = os.path.dirname(path)
        # Outside the project, hidden paths belong to tools; but a folder of results may have its ``.metadata``.
        is_in_project = root == self._roots["work"] != self._roots["home"]
        if not is_in_project and is_hidden_below(path if directory == root else directory, root):
            return False
        if root == self._roots["temporary"] != self._roots["work"] and path.endswith(".py"):
            return False  # generated by a library, such as PyG
        # With --data own, even the names of files may be private.
        may_travel = self._plan.serves_saved_file(self._translate(path))
        return may_travel and not _LIBRARY_PATH_PATTERN.search(path.removeprefix(root.rstrip("/")))

    def _pop_changes(self) -> dict[str, SavedFile]:
        changes = dict[str, SavedFile]()
        while self._pending_by_path:
            top, (depth, is_overwritten) = self._pending_by_path.popitem()
            for file in walk_files(top, depth, start_ns=self._run_start_ns):
                path = file.path
                mtime_ns = 0 if file.is_directory else file.mtime_ns or 1
                is_changed = file.is_new and self._published_by_path.get(path, SavedFile(-1)).mtime_ns != mtime_ns
                if not is_changed or (path in changes and not is_overwritten):
                    continue
                if path == top or (self._is_script_path(path) and not self._is_copy(path)):
                    # A restarted worker also saves models before its first step, while it replays an evaluation.
                    is_from_setup = not (self.has_stepped or path.endswith(WEIGHT_SUFFIXES))
                    changes[path] = SavedFile(mtime_ns, realpath(path), is_overwritten, is_from_setup=is_from_setup)
        return changes

    def _is_copy(self, path: str) -> bool:
        return os.path.isfile(path) and self._copies.find_owner(path) is Owner.PACELINE

    def _iter_unseen_files(self) -> Iterator[str]:
        """Yields what native code and other processes have written in the copy of the project."""

        def is_listed(path: str) -> bool:
            return not (os.path.islink(path) or path.endswith(".py") or os.path.isdir(f"{path}/{AGENTS_DIRECTORY}"))

        for file in walk_files(self._roots["work"], UNLIMITED_DEPTH, is_listed):
            if not file.is_directory and file.mtime_ns >= self._run_start_ns and not self._is_copy(file.path):
                yield file.path

    def _reverse_connection(self) -> FileConnection:
        connection = self._client.open_connection()
        with suppress(LinkEndedError):
            connection.send(FileFrame(requests.encode_json(requests.ServeSavedFiles(self._get_writer()))))
            connection.receive()
        return connection

    def _serve(self, connection: FileConnection) -> None:
        disk = DiskSource(self._is_served, self._locate)
        with suppress(HostError, InvalidMessageError):
            while not connection.link.closed_by_peer:
                try:
                    connection.send(disk.answer(connection.receive()))
                except LinkEndedError:
                    connection = connection if connection.link.closed_by_peer else self._reverse_connection()
        connection.link.abort("the worker serves no more files")

    def _is_served(self, name: str) -> bool:
        is_saved = name in self._client.saved_files and self._plan.serves_saved_file(name)
        return is_saved and not is_withheld(self._plan, self._locate(name))

    def _locate(self, name: str) -> str:
        paths = [*translate_path(name, self._plan.roots, self._roots), path_below(self._roots["copy"], name)]
        published = [path for path in paths if path in self._published_by_path]
        return next(filter(os.path.exists, published or paths), paths[0])
