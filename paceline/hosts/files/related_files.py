"""Chooses the files that travel with one that the script asks for: those that a C library will open directly, and
those that would cost a round trip each."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator

from paceline.hosts.files.file_listing import UNLIMITED_DEPTH
from paceline.hosts.files.remote_listings import RemoteListings
from paceline.protocol.hosts.file_plan import (
    NATIVE_SUFFIXES,
    TOKENIZER_SUFFIXES,
    FilePlan,
    FileStatus,
    is_hidden_below,
    is_within,
    iter_path_and_parents,
)

_MAX_SINGLE_FETCHES = 16  # of one directory and suffix; then its other files travel in the background
_BATCH_FILES = 64
_BATCH_BYTES = 500_000
_MAX_BATCHED_FILE_BYTES = 500_000


class RelatedFiles:
    """Methods return statuses by this machine's paths, and raise HostError."""

    def __init__(self, plan: FilePlan) -> None:
        self._plan = plan
        self._found_directories = set[str]()
        self._fetched_entries_by_kind = defaultdict[tuple[str, str], set[str]](set)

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
        suffixes = TOKENIZER_SUFFIXES if self.is_model_snapshot(name) else NATIVE_SUFFIXES
        return {each: files[each] for each in files if each.endswith(suffixes) and not is_hidden_below(each, path)}

    def is_model_snapshot(self, name: str) -> bool:
        """True for ``models--NAME/snapshots/REVISION`` in Hugging Face's cache, as ``snapshot_download`` returns."""
        parts = name.removeprefix(self._plan.roots["hub"]).split("/")
        return len(parts) == 4 and parts[1].startswith("models--") and parts[2] == "snapshots"

    def is_hub_repository(self, name: str) -> bool:
        return os.path.dirname(name) == self._plan.roots["torch"] and not name.endswith("/checkpoints")

    def select_tables(self, listings: RemoteListings, path: str, name: str) -> dict[str, FileStatus]:
        """Returns the tables of a Hugging Face dataset, which pyarrow maps, if ``name`` describes one."""
        directory, entry = os.path.split(name)
        files = listings.list_tree(directory, os.path.dirname(path), 1) if entry == "dataset_info.json" else {}
        tables = (each for each in files if each.endswith(".arrow"))
        return {each: files[each] for each in tables if not os.path.basename(each).startswith("cache-")}

    def find_neighbours(self, listings: RemoteListings, path: str, name: str) -> Iterator[dict[str, FileStatus]] | None:
        """Call this when the file at ``path`` must be fetched. Once that has happened for many files of a directory, or
        for many of its subdirectories, returns the other small files of that suffix, in batches."""
        suffix = os.path.splitext(name)[1]
        for depth in (1, 2):
            name, entry = os.path.split(name)
            path = os.path.dirname(path)
            entries = self._fetched_entries_by_kind[name, suffix]
            if entry in entries or name in self._plan.directories:
                break
            entries.add(entry)
            if len(entries) == _MAX_SINGLE_FETCHES:
                return _iter_batches(listings, path, name, suffix, depth)
        return None


def _iter_batches(
    listings: RemoteListings, path: str, name: str, suffix: str, depth: int
) -> Iterator[dict[str, FileStatus]]:
    batch = dict[str, FileStatus]()
    for each, file in sorted(listings.list_tree(name, path, depth).items()):
        is_similar = os.path.splitext(each)[1] == suffix and file.size_bytes <= _MAX_BATCHED_FILE_BYTES
        if is_similar and not (file.is_directory or is_hidden_below(file.path, name) or os.path.lexists(each)):
            batch[each] = file
            if len(batch) == _BATCH_FILES or sum(file.size_bytes for file in batch.values()) >= _BATCH_BYTES:
                yield batch
                batch = {}
    yield batch
