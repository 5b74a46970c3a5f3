"""Compares local files with the first machine's, so that equal files are not downloaded."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from paceline.hosts.files.file_copier import has_content
from paceline.hosts.files.file_requester import FileRequester
from paceline.hosts.files.local_copies import LocalCopies
from paceline.hosts.files.remote_listings import RemoteListings
from paceline.protocol.hosts.file_plan import FileStatus

# Other content gives such a file another size. Hashing them would make the first machine read a whole data set.
_COMPRESSED_SUFFIXES = (".jpg", ".jpeg", ".png", ".webp", ".flac", ".mp3", ".ogg", ".mp4", ".webm")
_MAX_SINGLE_COMPARISONS = 16  # in one directory; then each request also covers other files
_BATCH_FILES = 64
_MAX_BATCHED_FILE_BYTES = 500_000


class OwnFiles:
    """Equal files get a mark, so each version is hashed once for all processes and runs. Methods raise HostError."""

    def __init__(self, client: FileRequester, copies: LocalCopies) -> None:
        self._client = client
        self._copies = copies
        self._num_comparisons_by_directory = Counter[str]()
        self._remaining_files_by_directory = dict[str, Iterator[tuple[str, FileStatus]]]()
        self._different_versions = set[tuple[str, FileStatus]]()

    def equals_input(self, listings: RemoteListings, path: str, status: FileStatus) -> bool:
        """True if this machine's file at ``path`` has the content of the first machine's file with ``status``."""
        if (is_equal := self._compare_without_reading(path, status)) is not None:
            return is_equal
        files = {path: status, **self._select_neighbours(listings, path, status.path)}
        entries = self._client.offer_paths("inputs", [each.path for each in files.values()])
        for (each_path, each_status), entry in zip(files.items(), entries, strict=False):
            if entry and has_content(each_path, entry):
                self._copies.mark_equal(each_path, each_status)
            else:
                self._different_versions.add((each_path, each_status))
        return (path, status) not in self._different_versions

    def _compare_without_reading(self, path: str, status: FileStatus) -> bool | None:
        """Returns None if only the contents can tell."""
        with suppress(OSError):
            if os.path.getsize(path) == status.size_bytes and (path, status) not in self._different_versions:
                is_compressed = path.lower().endswith(_COMPRESSED_SUFFIXES)
                has_same_time = self._copies.find_current_copy(path, status) == path
                return is_compressed or has_same_time or self._copies.is_marked_equal(path, status) or None
        return False

    def _select_neighbours(self, listings: RemoteListings, path: str, name: str) -> dict[str, FileStatus]:
        directory = os.path.dirname(path)
        self._num_comparisons_by_directory[directory] += 1
        if self._num_comparisons_by_directory[directory] == _MAX_SINGLE_COMPARISONS:
            files = listings.list_tree(os.path.dirname(name), directory, 1)
            self._remaining_files_by_directory[directory] = iter(files.items())
        uncompared = (
            (each, status)
            for each, status in self._remaining_files_by_directory.get(directory, ())
            if not status.is_directory and status.size_bytes <= _MAX_BATCHED_FILE_BYTES
            if self._compare_without_reading(each, status) is None
        )
        return dict(islice(uncompared, _BATCH_FILES))
