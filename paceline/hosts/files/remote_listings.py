"""Caches the statuses of another machine's files, so that few file accesses wait for the network."""

from __future__ import annotations

import os
from collections import Counter

from paceline.hosts.files.file_requests import Source
from paceline.hosts.files.script_file_client import ScriptFileClient
from paceline.protocol.hosts.file_plan import FileStatus

_MAX_SINGLE_LOOKUPS = 32  # in one directory; then the directory is listed


class RemoteListings:
    """A *name* is a path on the coordinator's machine. ``settled_ns``: as in ``ListPaths``. Methods raise HostError."""

    def __init__(self, client: ScriptFileClient, source: Source, settled_ns: int = 0) -> None:
        self._client = client
        self._source = source
        self.settled_ns = settled_ns
        self._status_by_name = dict[str, FileStatus | None]()
        self._listing_by_name = dict[str, list[FileStatus]]()
        self._num_lookups_by_directory = Counter[str]()

    def find_known_status(self, name: str) -> FileStatus | None:
        return self._status_by_name.get(name)

    def find_status(self, name: str) -> FileStatus | None:
        if name not in self._status_by_name and (directory := os.path.dirname(name)) not in self._listing_by_name:
            self._status_by_name[name] = next(iter(self.list_tree(name, name, 0).values()), None)
            self._num_lookups_by_directory[directory] += 1
            # The cache of saved files lasts only until the next collective call.
            if self._source == "inputs" and self._num_lookups_by_directory[directory] == _MAX_SINGLE_LOOKUPS:
                self.list_tree(directory, directory, 1)
        return self._status_by_name.get(name)

    def list_tree(self, name: str, path: str, depth: int) -> dict[str, FileStatus]:
        """Returns the statuses at and below ``name``, by the paths that they have if ``name`` is ``path``. Only a
        ``depth`` of 1 is answered from the cache."""
        files = self._listing_by_name.get(name) if depth == 1 else None
        if files is None:
            files = self._client.list_paths(self._source, name, depth, self.settled_ns)
            self._status_by_name.update((file.path, file) for file in files)
        if depth == 1 and files:
            self._listing_by_name[name] = files
        return {path + file.path.removeprefix(name): file for file in files}
