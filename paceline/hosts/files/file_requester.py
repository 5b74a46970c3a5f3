"""Lists and fetches another machine's files. Workers ask the coordinator, and the coordinator asks workers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from paceline.errors import HostError
from paceline.hosts.files import file_requests as requests
from paceline.hosts.files.file_requests import FileConnection, FileFrame, Source, decode_json, encode_json
from paceline.network.files.file_fetching import fetch_files
from paceline.network.files.file_protocol import FileEntry, FileTransferError, check_names_differ, check_system_name
from paceline.protocol.drives import without_drive
from paceline.protocol.hosts.file_plan import FileStatus, is_normalized, is_within

_DISK_HEADROOM_BYTES = 200_000_000


class FileRequester(ABC):
    """All methods raise HostError."""

    @abstractmethod
    def exchange[T](self, talk: Callable[[FileConnection], T]) -> T:
        """Calls ``talk`` with a connection that nothing else uses meanwhile."""

    @abstractmethod
    def announce_copy(self, source: Source, paths: Sequence[str]) -> None:
        """Tells the user that these files are being copied to this machine."""

    @abstractmethod
    def notify_user(self, text: str, *subjects: str) -> None:
        """Shows a line, unless one was shown about each of the ``subjects``."""

    def list_paths(self, source: Source, path: str, depth: int, settled_ns: int = 0) -> list[FileStatus]:
        files = self.call(requests.ListPaths(path, depth, settled_ns), list[FileStatus], source)
        files = [file for file in files if is_normalized(file.path) and is_within(file.path, path)]
        try:
            for file in files:
                check_system_name(without_drive(file.path))
            check_names_differ(file.path for file in files)
        except FileTransferError as error:
            raise HostError(f"files cannot be copied: {error}", fix="rename them, or use --exclude-files") from None
        return files

    def offer_paths(self, source: Source, paths: list[str]) -> list[FileEntry | None]:
        entries: list[FileEntry | None] = self.call(requests.OfferPaths(paths), list[FileEntry | None], source)
        return entries

    def fetch(
        self, source: Source, entries: Sequence[FileEntry], directory: str, on_progress: Callable[[int, int], None]
    ) -> None:
        """Also raises OSError."""
        self.exchange(
            lambda connection: fetch_files(
                _ContentChannel(connection, source),
                entries,
                directory,
                on_progress=on_progress,
                min_free_bytes=_DISK_HEADROOM_BYTES,
            )
        )

    def call(self, request: requests.FileRequest, answer_type: Any, source: Source = "inputs") -> Any:
        def talk(connection: FileConnection) -> Any:
            connection.send(FileFrame(encode_json(request), source))
            return decode_json(connection.receive().data, answer_type)

        return self.exchange(talk)


@dataclass(frozen=True)
class _ContentChannel:
    connection: FileConnection
    source: Source

    def send(self, request: bytes) -> None:
        self.connection.send(FileFrame(request, self.source, is_content=True))

    def receive(self) -> bytes:
        return self.connection.receive().data
