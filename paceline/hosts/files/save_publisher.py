"""Tells the coordinator which files worker 0 has written, at its next collective call or step. Until then a file may
be incomplete, and other machines do not see it."""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Iterator
from contextlib import suppress

from paceline.core.process.machine_directories import find_roots
from paceline.errors import HostError
from paceline.hosts.files import file_requests as requests
from paceline.hosts.files.disk_source import DiskSource
from paceline.hosts.files.file_listing import UNLIMITED_DEPTH, walk_files
from paceline.hosts.files.file_requests import FileConnection, FileFrame
from paceline.hosts.files.local_copies import LocalCopies
from paceline.hosts.files.script_file_client import ScriptFileClient
from paceline.network.link import LinkEndedError
from paceline.protocol.hosts.file_plan import CACHE_ROOTS, WEIGHT_SUFFIXES, PathRole, is_within, translate_path
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.system.map_via_proc import host_id

_MAX_WATCHED_PATHS = 100
_LIBRARY_PATH_PATTERN = re.compile(r"/(\.|__pycache__|torchinductor|pymp-)|\.lock$")


class SavePublisher:
    """``run_start_ns``: by the clock of this machine's files. Hold the client's lock for ``publish``."""

    def __init__(self, client: ScriptFileClient, copies: LocalCopies, run_start_ns: int) -> None:
        self._client = client
        self._copies = copies
        self._plan = client.source.plan
        self._run_start_ns = run_start_ns
        self._roots = find_roots()
        self._is_on_source = client.source.host_id == host_id() and self._roots == self._plan.roots
        self._depth_by_pending_path = dict[str, int]()
        self._mtime_ns_by_published_path = dict[str, int]()
        watched = [*self._plan.role_by_path][:_MAX_WATCHED_PATHS] if self._is_on_source else []
        self._ctime_ns_by_watched_path = dict.fromkeys(watched, 0)
        self._has_changed_inputs = False
        self._server_thread: threading.Thread | None = None

    def record_write(self, path: str, *, is_append: bool = False) -> None:
        """Notes a file that is opened for writing, or a file or directory that is moved to ``path``."""
        if self._is_script_path(path) and not (is_append and path in self._mtime_ns_by_published_path):
            self._depth_by_pending_path[path] = UNLIMITED_DEPTH

    def record_directory(self, path: str) -> None:
        """Notes a directory into which a native library, such as tokenizers, may write without the hooks."""
        if self._is_script_path(path):
            self._depth_by_pending_path.setdefault(path, 1)

    def record_save(self, path: str) -> None:
        """Notes a file of weights, which counts wherever it is."""
        self._depth_by_pending_path[path] = 0

    def record_subprocess(self) -> None:
        self._has_changed_inputs |= self._is_on_source

    def record_removal(self, path: str) -> None:
        is_input = self._plan.serves_input(path) and not self._plan.find_cache(path)
        is_temporary = path in self._depth_by_pending_path and os.path.isfile(path)
        self._has_changed_inputs |= self._is_on_source and is_input and not is_temporary

    def publish_unseen_changes(self) -> None:
        """Publishes what native code, a subprocess or a killed worker 0 may have written. Raises HostError."""
        for path, known_ns in self._ctime_ns_by_watched_path.items():
            with suppress(OSError):
                if (ctime_ns := os.stat(path).st_ctime_ns) != known_ns:
                    self._ctime_ns_by_watched_path[path] = ctime_ns
                    if os.path.isfile(path) or (not known_ns and self._plan.role_by_path[path] is PathRole.OUTPUT):
                        self.record_write(path, is_append=True)
        if self._has_changed_inputs and self._plan.has_shared_data:
            self._has_changed_inputs = False
            self._client.call(requests.PublishSavedFiles({}, has_changed_inputs=True), None)

    def publish(self) -> None:
        """Raises HostError."""
        if changes := dict(self._iter_changes()):
            self._mtime_ns_by_published_path |= changes
            names = {translate_path(path, self._roots, self._plan.roots)[0]: changes[path] for path in changes}
            self._client.saved_files.add(names)
            for path in changes:
                if path.endswith(WEIGHT_SUFFIXES) and not self._is_on_source:
                    self._copies.mark_saved(path)
        if self._client.saved_files.mtime_ns_by_path and not (self._is_on_source or self._server_thread):
            self._server_thread = threading.Thread(target=self._serve, args=(self._reverse_connection(),), daemon=True)
            self._server_thread.start()
        if changes:
            self._client.call(requests.PublishSavedFiles(names), None)

    def wait_until_served(self) -> None:
        """Blocks until the run's end, if other workers get their files from this process."""
        if self._server_thread is not None:
            self._server_thread.join()

    def _is_script_path(self, path: str) -> bool:
        if path in self._roots.values() or any(is_within(path, self._roots[name]) for name in CACHE_ROOTS):
            return False
        root = max((root for root in self._roots.values() if is_within(path, root)), key=len, default="")
        # With --data own, even the names of files may be private.
        may_travel = self._plan.serves_saved_file(translate_path(path, self._roots, self._plan.roots)[0])
        return may_travel and not _LIBRARY_PATH_PATTERN.search(path.removeprefix(root.rstrip("/")))

    def _iter_changes(self) -> Iterator[tuple[str, int]]:
        while self._depth_by_pending_path:
            path, depth = self._depth_by_pending_path.popitem()
            for file in walk_files(path, depth, start_ns=self._run_start_ns):
                mtime_ns = 0 if file.is_directory else file.mtime_ns or 1
                is_changed = file.is_new and self._mtime_ns_by_published_path.get(file.path) != mtime_ns
                if is_changed and (file.path == path or self._is_script_path(file.path)):
                    yield file.path, mtime_ns

    def _reverse_connection(self) -> FileConnection:
        connection = self._client.open_connection()
        with suppress(LinkEndedError):
            connection.send(FileFrame(requests.encode_json(requests.ServeSavedFiles())))
            connection.receive()
        return connection

    def _serve(self, connection: FileConnection) -> None:
        saved = self._client.saved_files
        disk = DiskSource(lambda name: name in saved and self._plan.serves_saved_file(name), self._locate)
        with suppress(HostError, InvalidMessageError):
            while not connection.link.closed_by_peer:
                try:
                    connection.send(disk.answer(connection.receive()))
                except LinkEndedError:
                    connection = connection if connection.link.closed_by_peer else self._reverse_connection()
        connection.link.abort("worker 0 serves no more files")

    def _locate(self, name: str) -> str:
        paths = [*translate_path(name, self._plan.roots, self._roots), self._roots["copy"].rstrip("/") + name]
        published = [path for path in paths if path in self._mtime_ns_by_published_path]
        return next(filter(os.path.exists, published or paths), paths[0])
