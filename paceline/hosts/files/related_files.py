"""Chooses the files that travel with one that the script asks for: those that a C library will open directly, and
those that would cost a round trip each."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from itertools import islice

from paceline.hosts.files.file_listing import UNLIMITED_DEPTH
from paceline.hosts.files.remote_listings import RemoteListings
from paceline.protocol.hosts.file_plan import (
    NATIVE_SUFFIXES,
    FilePlan,
    FileStatus,
    is_hidden_below,
    is_within,
    iter_path_and_parents,
)

_MAX_SINGLE_FETCHES = 16  # of one directory and suffix; then the files travel in batches
_BATCH_FILES = 64
_MAX_BATCHED_FILE_BYTES = 500_000


class RelatedFiles:
    """Methods return statuses by this machine's paths, and raise HostError."""

    def __init__(self, plan: FilePlan) -> None:
        self._plan = plan
        self._found_directories = set[str]()
        self._num_fetches_by_kind = Counter[tuple[str, str]]()
        self._siblings_by_kind = dict[tuple[str, str], Iterator[tuple[str, FileStatus]]]()

    def select_in_directory(self, listings: RemoteListings, path: str, name: str) -> dict[str, FileStatus]:
        """A script that finds a directory does not download or prepare it, so native readers need its files. So do the
        imports of a repository of torch.hub."""
        is_known = not self._found_directories.isdisjoint(iter_path_and_parents(name))
        if is_known or any(is_within(root, name) for root in self._plan.roots.values()):
            return {}
        self._found_directories.add(name)
        files = listings.list_tree(name, path, UNLIMITED_DEPTH)
        if self.is_hub_repository(name):
            return files
        return {
            each: files[each] for each in files if each.endswith(NATIVE_SUFFIXES) and not is_hidden_below(each, path)
        }

    def is_hub_repository(self, name: str) -> bool:
        return os.path.dirname(name) == self._plan.roots["torch"] and not name.endswith("/checkpoints")

    def select_siblings(self, listings: RemoteListings, path: str, name: str) -> dict[str, FileStatus]:
        """Call this when the file at ``path`` must be fetched."""
        directory, entry = os.path.split(name)
        if entry == "dataset_info.json":  # pyarrow maps the tables of a Hugging Face dataset
            files = listings.list_tree(directory, os.path.dirname(path), 1)
            tables = (each for each in files if each.endswith(".arrow"))
            return {each: files[each] for each in tables if not os.path.basename(each).startswith("cache-")}
        suffix = os.path.splitext(entry)[1]
        kind = directory, suffix
        self._num_fetches_by_kind[kind] += 1
        if self._num_fetches_by_kind[kind] == _MAX_SINGLE_FETCHES and directory not in self._plan.directories:
            self._siblings_by_kind[kind] = (
                (each, file)
                for each, file in sorted(listings.list_tree(directory, os.path.dirname(path), 1).items())
                if os.path.splitext(each)[1] == suffix and file.size_bytes <= _MAX_BATCHED_FILE_BYTES
                if not (is_hidden_below(file.path, directory) or os.path.lexists(each))
            )
        return dict(islice(self._siblings_by_kind.get(kind, ()), _BATCH_FILES))
