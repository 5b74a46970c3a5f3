"""Sends a worker's requests to the ``ScriptFileServer``, and keeps the worker's list of saved files up to date."""

from __future__ import annotations

import mmap
import os
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from paceline.errors import HostError
from paceline.hosts.files import file_requests as requests
from paceline.hosts.files.file_requests import FileConnection, FileFrame, Source, decode_json, encode_json
from paceline.network.connect import connect
from paceline.network.files.file_fetching import fetch_files
from paceline.network.files.file_protocol import FileEntry
from paceline.network.job_key import JobKey
from paceline.network.link import LinkEndedError
from paceline.protocol.hosts.file_plan import FileStatus, is_normalized, is_within
from paceline.protocol.hosts.saved_files import SavedFileList

T = TypeVar("T")

_FIRST_CONNECT_TIMEOUT_S = 10.0  # the server listens before any worker starts, so only a firewall takes longer
_RECONNECT_TIMEOUT_S = 90.0  # longer than for the worker's own link, which reports a lost coordinator
_MAX_ATTEMPTS = 5
_DISK_HEADROOM_BYTES = 200_000_000


class ScriptFileClient:
    """Connects to the server at ``address``. A forked process, such as a DataLoader's, opens its own connection when it
    first needs one. Hold ``lock`` for every call but ``invalidate``. All methods raise HostError."""

    def __init__(self, address: tuple[str, int], job_name: str, key: JobKey | None) -> None:
        self._address = address
        self._job_name = job_name
        self._key = key
        self.lock = threading.RLock()
        self.saved_files = SavedFileList()
        self.settled_ns = 0  # when worker 0 last changed inputs, by the coordinator's clock
        self.has_news = False  # set when the coordinator announces a publication
        self._has_ended_before_fork = False
        self._num_known_publications = 0
        self._num_invalidations = memoryview(mmap.mmap(-1, 8)).cast("Q")  # shared with forked processes
        self._refreshed_at_invalidation = -1
        self._connection: FileConnection | None = self.open_connection(_FIRST_CONNECT_TIMEOUT_S)
        self.source: requests.FileSourceDescription = self.call(requests.GetFilePlan(), requests.FileSourceDescription)
        self.refresh_saved_files()
        os.register_at_fork(after_in_child=self._reset_after_fork)

    @property
    def has_run_ended(self) -> bool:
        return self._has_ended_before_fork if self._connection is None else self._connection.link.closed_by_peer

    def open_connection(self, timeout_s: float = _RECONNECT_TIMEOUT_S) -> FileConnection:
        connection = FileConnection(self._on_publication)
        settings = requests.file_link_settings(self._job_name, self._key, connection.on_event)
        connection.link = connect(settings, self._address, timeout_s)
        return connection

    def invalidate(self) -> None:
        """Notes that worker 0 may have saved files."""
        self._num_invalidations[0] += 1

    def refresh_saved_files(self) -> bool:
        """Updates ``saved_files``. Returns False, and sends nothing, if no ``invalidate`` has come since last time."""
        if (num_invalidations := self._num_invalidations[0]) == self._refreshed_at_invalidation:
            return False
        request = requests.GetSavedFiles(self._num_known_publications)
        self._num_known_publications, changes, self.settled_ns = self.call(request, tuple[int, dict[str, int], int])
        self.saved_files.add(changes)
        self._refreshed_at_invalidation = num_invalidations
        return True

    def list_paths(self, source: Source, path: str, depth: int, settled_ns: int = 0) -> list[FileStatus]:
        files = self.call(requests.ListPaths(path, depth, settled_ns), list[FileStatus], source)
        return [file for file in files if is_normalized(file.path) and is_within(file.path, path)]

    def offer_paths(self, source: Source, paths: list[str]) -> list[FileEntry | None]:
        entries: list[FileEntry | None] = self.call(requests.OfferPaths(paths), list[FileEntry | None], source)
        return entries

    def fetch(
        self, source: Source, entries: Sequence[FileEntry], directory: str, on_progress: Callable[[int, int], None]
    ) -> None:
        """Also raises OSError."""
        self._retry_if_disconnected(
            lambda connection: fetch_files(
                _ContentChannel(connection, source),
                entries,
                directory,
                on_progress=on_progress,
                min_free_bytes=_DISK_HEADROOM_BYTES,
            )
        )

    def notify_user(self, text: str, *subjects: str) -> None:
        """Shows a line, unless a worker has shown one about each of the ``subjects``."""
        frame = FileFrame(encode_json(requests.CopyNotice(text, [*subjects])))
        self._retry_if_disconnected(lambda connection: connection.send(frame))

    def call(self, request: requests.FileRequest, answer_type: Any, source: Source = "inputs") -> Any:
        def exchange(connection: FileConnection) -> Any:
            connection.send(FileFrame(encode_json(request), source))
            return decode_json(connection.receive().data, answer_type)

        return self._retry_if_disconnected(exchange)

    def _retry_if_disconnected(self, exchange: Callable[[FileConnection], T]) -> T:
        for _ in range(_MAX_ATTEMPTS):
            if self.has_run_ended:
                raise HostError("the run has ended, so no more files are copied")
            if self._connection is None or self._connection.link.end_reason:
                self._connection = self.open_connection()
            connection = self._connection
            try:
                return exchange(connection)
            except LinkEndedError as error:
                connection.link.abort(str(error))
            except BaseException:
                connection.link.abort("a request was interrupted")  # its answer would be taken for the next one's
                raise
        raise HostError(f"the connection for files to {self._address[0]} is lost: {connection.link.end_reason}")

    def _on_publication(self) -> None:
        self.invalidate()
        self.has_news = True

    def _reset_after_fork(self) -> None:
        self._has_ended_before_fork = self.has_run_ended
        self.lock = threading.RLock()
        self._connection = None


@dataclass(frozen=True)
class _ContentChannel:
    connection: FileConnection
    source: Source

    def send(self, request: bytes) -> None:
        self.connection.send(FileFrame(request, self.source, is_content=True))

    def receive(self) -> bytes:
        return self.connection.receive().data
