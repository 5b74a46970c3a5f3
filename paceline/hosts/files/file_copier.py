"""Copies files to this machine, and tells the user what travels."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

from paceline.errors import HostError, format_names
from paceline.hosts.files.file_requester import FileRequester
from paceline.hosts.files.file_requests import Source
from paceline.hosts.files.local_copies import LocalCopies
from paceline.network.files.file_protocol import FileEntry, FileTransferError
from paceline.network.tcp_connection import TransferDetector
from paceline.protocol.drives import without_drive
from paceline.protocol.hosts.file_plan import FileStatus

_PROGRESS_INTERVAL_S = 5.0
_MAX_ATTEMPTS = 3  # a worker may save a file again while it travels


class FileCopier:
    """``host_name``: this machine's name for the user. ``place(path, status)`` puts a fetched file where it belongs,
    and returns its location. Methods raise HostError."""

    def __init__(
        self, client: FileRequester, copies: LocalCopies, host_name: str, place: Callable[[str, FileStatus], str]
    ) -> None:
        self._client = client
        self._copies = copies
        self._host_name = host_name
        self._place = place
        self._location_by_version = dict[tuple[str, FileStatus], str]()  # where size and time do not show it
        self._compared_versions = set[tuple[str, FileStatus]]()

    def copy(self, source: Source, status_by_path: Mapping[str, FileStatus]) -> None:
        """Brings the files at these local paths up to date. Skips those that the source no longer has."""
        for attempt in range(1, _MAX_ATTEMPTS + 1) if self._select_outdated(status_by_path) else ():
            try:
                with self._copies.lock():
                    return self._fetch_and_place(source, self._select_outdated(status_by_path))
            except OSError as error:
                if attempt == _MAX_ATTEMPTS or not isinstance(error, FileTransferError):
                    names = format_names(map(os.path.relpath, status_by_path), max_names=3)
                    raise HostError(
                        f"{self._host_name} cannot get {names}",
                        why=str(error),
                        fix="free space there; or put the files there yourself, and add --exclude-files PATH",
                    ) from None
        return None

    def locate(self, path: str, status: FileStatus) -> str | None:
        """Returns where this machine has this version of the file."""
        location = self._copies.find_current_copy(path, status) or self._location_by_version.get((path, status))
        return location if location and os.path.exists(location) else None

    def differs_from_source(self, source: Source, path: str, status: FileStatus) -> bool:
        """Compares contents, once for each version of the source's file."""
        if self._copies.find_current_copy(path, status) == path or (path, status) in self._compared_versions:
            return False
        self._compared_versions.add((path, status))
        return any(entry and not has_content(path, entry) for entry in self._client.offer_paths(source, [status.path]))

    def _select_outdated(self, status_by_path: Mapping[str, FileStatus]) -> dict[str, FileStatus]:
        return {path: status for path, status in status_by_path.items() if not self._is_in_place(path, status)}

    def _is_in_place(self, path: str, status: FileStatus) -> bool:
        """False also for a fetched file that another process is about to move, or that has lost its link."""
        location = self.locate(path, status)
        return location is not None and location in (path, self._location_by_version.get((path, status)))

    def _fetch_and_place(self, source: Source, status_by_path: Mapping[str, FileStatus]) -> None:
        missing = {}
        for path, status in status_by_path.items():
            if self.locate(path, status):
                self._location_by_version[path, status] = self._place(path, status)
            else:
                missing[path] = status
        entries = self._client.offer_paths(source, [status.path for status in missing.values()]) if missing else []
        entry_by_path = {}
        for (path, status), entry in zip(missing.items(), entries, strict=False):
            if entry and has_content(path, entry):
                self._location_by_version[path, status] = path
            elif entry:
                entry_by_path[path] = entry._replace(
                    name=without_drive(path)[1:]
                )  # the source does not choose where a file goes
        if not entry_by_path:
            return
        self._client.announce_copy(source, [missing[path].path for path in entry_by_path])
        TransferDetector.announce(sum(entry.size_bytes for entry in entry_by_path.values()))
        self._client.fetch(source, [*entry_by_path.values()], self._copies.fetched_directory, self._report_progress())
        for path in entry_by_path:
            self._location_by_version[path, status_by_path[path]] = self._place(path, status_by_path[path])

    def _report_progress(self) -> Callable[[int, int], None]:
        last_line_s = time.monotonic()

        def on_progress(done_bytes: int, total_bytes: int) -> None:
            nonlocal last_line_s
            if time.monotonic() > last_line_s + _PROGRESS_INTERVAL_S:
                last_line_s = time.monotonic()
                amount = f"{done_bytes / 1e6:,.0f} of {total_bytes / 1e6:,.0f} MB"
                self._client.notify_user(f"copying to {self._host_name}: {amount}")

        return on_progress


def has_content(path: str, entry: FileEntry) -> bool:
    with suppress(OSError):
        if os.path.isfile(path) and os.path.getsize(path) == entry.size_bytes:
            with open(path, "rb") as file:
                return hashlib.file_digest(file, "sha256").hexdigest() == entry.sha256
    return False
