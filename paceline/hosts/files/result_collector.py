"""Fetches to the coordinator's machine what workers have saved on others: when a worker reads it, and when the writer's
script ends. Third machines get it from here.

A file goes where the script would have written it on this machine, and the user's file at that path moves into the
run's directory. A file stays on its machine, and is named at the run's end, if it is a module, if the script has
written that path here too, or if it was appended to and would replace the user's.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from paceline.errors import HostError, format_names, format_warning
from paceline.hosts.files.file_copier import FileCopier, has_content
from paceline.hosts.files.file_listing import is_valid_path, is_withheld
from paceline.hosts.files.file_requester import FileRequester
from paceline.hosts.files.file_requests import FileConnection, FileFrame, ListPaths, PublishSavedFiles, Source
from paceline.hosts.files.local_copies import LocalCopies, Owner
from paceline.network.files.file_protocol import FileEntry
from paceline.network.link import LinkEndedError
from paceline.protocol.drives import without_drive
from paceline.protocol.hosts.file_plan import FilePlan, FileStatus, is_within
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.protocol.hosts.saved_files import SavedVersions, Writer
from paceline.system.file_clock import has_mtime
from paceline.system.paths import realpath, relpath

REPLACED_DIRECTORY = "replaced"  # in the run's directory
MODULE_SUFFIXES = (".py", ".pyc", ".so", ".pyd", ".pyw")  # these could shadow a package that the next run imports
_MAX_TEMPORARY_BYTES = 100_000_000  # a larger file in the temporary directory is a cache, not a result
_BATCH_FILES = 1000


class ResultCollector:
    """Thread-safe. ``is_insecure``: anybody may publish, so files only go to new, visible paths in the project."""

    def __init__(
        self, plan: FilePlan, copies: LocalCopies, notify_user: Callable[..., None], *, is_insecure: bool
    ) -> None:
        self._plan = plan
        self._copies = copies
        self._notify_user = notify_user
        self._is_insecure = is_insecure
        self._versions = SavedVersions()
        self._peer_by_writer = dict[Writer, _WorkerFileRequester]()
        self._location_by_path = dict[str, str]()  # of fetched files that are not at their paths
        self._lock = threading.RLock()
        self._fetch_lock = threading.Lock()
        self.run_directory: Path | None = None

    def add_connection(self, writer: Writer, connection: FileConnection) -> None:
        """Answers the worker's ``ServeSavedFiles``."""
        with self._lock:
            self._peer_by_writer[writer] = _WorkerFileRequester(connection, writer.host, self._plan, self._notify_user)
            connection.send(FileFrame(b""))

    def add(self, publication: PublishSavedFiles, *, is_from_log: bool = False) -> bool:
        """Returns False if that has changed nothing."""
        with self._lock:
            writer = publication.writer
            removed = [path for top in publication.removed for path in self._versions.remove(writer, top)]
            outdated = self._versions.add(writer, publication.files)
            for path in (*removed, *publication.files):
                self._location_by_path.pop(path, None)
        for path in () if is_from_log else removed:
            if path not in publication.files and os.path.isfile(path):
                self._copies.discard(path)
        for path in () if is_from_log else outdated:
            with suppress(OSError):
                self._copies.mark_copy(path)
        return bool(publication.files or removed)

    def find_current_mtime_ns(self, path: str) -> int:
        with self._lock:
            return self._versions.find_current_mtime_ns(path)

    def locate(self, path: str) -> str:
        return self._location_by_path.get(path, path)

    def has_result(self, path: str) -> bool:
        """False if this machine has only the user's own file at a path that other machines have written."""
        with self._lock:
            is_written_here = any(not writer.host for writer in self._versions.find_versions(path))
        return is_written_here or os.path.isdir(path) or self._copies.find_owner(self.locate(path)) is not Owner.USER

    def list_remote_files(self, request: ListPaths) -> list[FileStatus]:
        """Skips a machine that does not answer. Workers notice if this one has an older file."""
        files = list[FileStatus]()
        for peer in self._list_peers(request.path):
            with suppress(HostError):
                listed = peer.list_paths("saved", request.path, request.depth)
                files += [file for file in listed if peer in self._list_peers(file.path)]
        return files

    def fetch(self, paths: Iterable[str]) -> None:
        paths_by_peer = defaultdict[_WorkerFileRequester, list[str]](list)
        for path in paths:
            for peer in self._list_peers(path)[:1]:
                paths_by_peer[peer].append(path)
        for peer, own_paths in paths_by_peer.items():
            with suppress(HostError):
                entries = peer.offer_paths("saved", own_paths)
                self._copy(peer, {path: entry for path, entry in zip(own_paths, entries, strict=False) if entry})

    def collect(self, writer: Writer) -> list[PublishSavedFiles]:
        """Fetches the files of a worker whose script has ended. Returns their new states, which the caller adds."""
        with self._lock:
            peer = self._find_peer(writer)
            files = [each for each in self._versions.iter_uncollected() if self._find_peer(each[1]) is peer]
        if peer is None:
            return []
        paths = [*dict.fromkeys(path for path, _, _ in files)]
        collected = set[str]()
        try:
            for start in range(0, len(paths), _BATCH_FILES):
                collected.update(self._collect_batch(peer, paths[start : start + _BATCH_FILES]))
        except HostError as error:
            self._notify_user(
                format_warning(f"not all files of {writer.host} were copied", why=error.why or error.what)
            )
        publications = {each: PublishSavedFiles(each, {}) for _, each, _ in files}
        for path, each, file in files:
            publications[each].files[path] = replace(file, is_collected=path in collected)
        return [*publications.values()]

    def describe_uncollected(self) -> str:
        """Returns a line that names the files which only other machines have, or ""."""
        with self._lock:
            files = [*self._versions.iter_uncollected()]
        places = [
            f"{writer.host}:{file.location}" for path, writer, file in files if not has_mtime(path, file.mtime_ns)
        ]
        return f"these files stay on other machines: {format_names(sorted(places))}" if places else ""

    def _collect_batch(self, peer: _WorkerFileRequester, paths: list[str]) -> list[str]:
        """Returns the paths that this machine now has, or that the worker no longer has."""
        entries = dict(zip(paths, peer.offer_paths("saved", paths), strict=False))
        wanted = {
            path: entry
            for path, entry in entries.items()
            if entry and peer in self._list_peers(path) and self._may_place(path) and not self._is_cache(path, entry)
        }
        locations = self._copy(peer, wanted)
        return [
            path
            for path, entry in entries.items()
            if (entry is None and self._may_transfer(path))
            or locations.get(path) == path
            or (entry and has_content(path, entry))
        ]

    def _copy(self, peer: _WorkerFileRequester, entry_by_path: dict[str, FileEntry]) -> dict[str, str]:
        """Returns where each file is."""
        statuses = {
            path: FileStatus(path, False, entry.size_bytes, entry.mtime_ns) for path, entry in entry_by_path.items()
        }
        copier = FileCopier(peer, self._copies, "this machine", self._place)
        with self._fetch_lock:
            copier.copy("saved", statuses)
        locations = {path: copier.locate(path, status) or "" for path, status in statuses.items()}
        self._location_by_path |= {path: location or path for path, location in locations.items()}
        for path, status in statuses.items():
            with suppress(OSError):  # a file with the same content was not copied, and would pass for an older version
                if locations[path] == path and not has_mtime(path, status.mtime_ns) and self._may_place(path):
                    os.utime(path, ns=(status.mtime_ns, status.mtime_ns))
                    self._copies.mark_copy(path)
        return locations

    def _place(self, path: str, status: FileStatus) -> str:
        with suppress(OSError):
            if self._may_place(path):
                os.makedirs(os.path.dirname(path), exist_ok=True)
                if self._copies.find_owner(path) is Owner.USER:
                    self._back_up_replaced_file(path)
                return self._copies.place(path)
        return self._copies.fetched_path(path)

    def _may_transfer(self, path: str) -> bool:
        return is_valid_path(path) and self._plan.serves_saved_file(path) and not is_withheld(self._plan, path)

    def _may_place(self, path: str) -> bool:
        owner = self._copies.find_owner(path)
        if (
            not self._may_transfer(path)
            or path.lower().endswith(MODULE_SUFFIXES)
            or os.path.isdir(path)
            or owner is Owner.THIS_RUN
        ):
            return False
        if self._is_insecure:
            real_path = realpath(path)
            is_visible = is_within(real_path, self._plan.roots["work"]) and not self._plan.is_hidden(real_path)
            return is_visible and owner is not Owner.USER
        with self._lock:
            is_overwritten = any(file.is_overwritten for file in self._versions.find_versions(path).values())
        return owner is not Owner.USER or (is_overwritten and self.run_directory is not None)

    def _is_cache(self, path: str, entry: FileEntry) -> bool:
        is_temporary = is_within(path, self._plan.roots["temporary"]) and not is_within(path, self._plan.roots["work"])
        return is_temporary and entry.size_bytes > _MAX_TEMPORARY_BYTES

    def _back_up_replaced_file(self, path: str) -> None:
        assert self.run_directory is not None
        directory = self.run_directory / REPLACED_DIRECTORY
        target = directory / without_drive(path.removeprefix(self._plan.roots["work"] + "/")).lstrip("/")
        while os.path.lexists(target):  # from before a resume
            target = target.with_name(f"{target.name}~")
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(path, target)
        text = f"the older files that results of other machines replace are kept in {relpath(directory)}"
        self._notify_user(text, text)

    def _list_peers(self, path: str) -> list[_WorkerFileRequester]:
        with self._lock:
            return [*dict.fromkeys(filter(None, map(self._find_peer, self._versions.list_remote_writers(path))))]

    def _find_peer(self, writer: Writer) -> _WorkerFileRequester | None:
        """If the writer has gone, another worker on its machine serves its files."""
        peers = (self._peer_by_writer.get(writer), *self._peer_by_writer.values())
        return next((peer for peer in peers if peer and peer.host == writer.host and peer.is_connected), None)


class _WorkerFileRequester(FileRequester):
    def __init__(self, connection: FileConnection, host: str, plan: FilePlan, notify_user: Callable[..., None]) -> None:
        self._connection = connection
        self.host = host
        self._plan = plan
        self._notify_user = notify_user
        self._lock = threading.Lock()

    @property
    def is_connected(self) -> bool:
        return not self._connection.link.end_reason

    def exchange[T](self, talk: Callable[[FileConnection], T]) -> T:
        with self._lock:
            try:
                return talk(self._connection)
            except (LinkEndedError, InvalidMessageError) as error:
                self._connection.link.abort(str(error))
                raise HostError(f"the connection for files to {self.host} is lost: {error}") from None

    def announce_copy(self, source: Source, paths: Sequence[str]) -> None:
        listed, names = self._plan.summarize_paths(paths)
        self.notify_user(f"copying from {self.host}: {listed}", *(f"{self.host}:{name}" for name in names))

    def notify_user(self, text: str, *subjects: str) -> None:
        self._notify_user(text, *subjects)
