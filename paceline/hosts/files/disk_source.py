"""Answers the requests for files on this machine's disk."""

from __future__ import annotations

import math
from collections.abc import Callable

from msgspec.structs import replace

from paceline.hosts.files.file_listing import is_valid_path, walk_files
from paceline.hosts.files.file_requests import FileFrame, ListPaths, OfferPaths, decode_json, encode_json
from paceline.network.files.file_protocol import FileEntry
from paceline.network.files.file_server import FileServer
from paceline.protocol.drives import without_drive
from paceline.protocol.hosts.file_plan import FileStatus


class DiskSource:
    """Serves the paths for which ``is_served`` is true. Requests have the coordinator's paths, which ``locate`` turns
    into this machine's. Files that were changed after ``start_ns`` are listed as new. Thread-safe."""

    def __init__(
        self, is_served: Callable[[str], bool], locate: Callable[[str], str] = str, start_ns: float = math.inf
    ) -> None:
        self._is_served: Callable[[str], bool] = lambda path: is_valid_path(path) and is_served(path)
        self._locate = locate
        self._start_ns = start_ns
        self._server = FileServer()

    def answer(self, frame: FileFrame) -> FileFrame:
        """Raises InvalidMessageError."""
        if frame.is_content:
            return FileFrame(self._server.answer(frame.data))
        request = decode_json(frame.data, ListPaths | OfferPaths)
        if isinstance(request, OfferPaths):
            return FileFrame(encode_json([*map(self._offer, request.paths)]))
        return FileFrame(encode_json(self.list_paths(request)))

    def list_paths(self, request: ListPaths) -> list[FileStatus]:
        top = self._locate(request.path)

        def rename(path: str) -> str:
            return f"{request.path}{path.removeprefix(top)}"

        start_ns = max(self._start_ns, request.settled_ns)
        files = walk_files(top, request.depth, lambda path: self._is_served(rename(path)), start_ns)
        return [replace(file, path=rename(file.path)) for file in files]

    def _offer(self, path: str) -> FileEntry | None:
        try:
            return self._server.offer(without_drive(path)[1:], self._locate(path)) if self._is_served(path) else None
        except OSError:
            return None
