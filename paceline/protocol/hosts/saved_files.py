"""The list of the files that the workers have saved in a run, and which worker's version of each counts."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec
from msgspec.structs import replace

from paceline.protocol.hosts.file_plan import is_within, iter_path_and_parents


class Writer(msgspec.Struct, frozen=True, array_like=True, order=True):
    rank: int = 0
    host: str = ""  # empty for the coordinator's machine


class SavedFile(msgspec.Struct, frozen=True, array_like=True):
    """One writer's version of a file, or a directory if ``mtime_ns`` is 0."""

    mtime_ns: int
    location: str = ""  # its real path on the writer's machine
    is_overwritten: bool = True  # False if the writer has appended to the file, or has only noticed a change
    is_collected: bool = False  # True once the coordinator's machine has the final content
    is_from_setup: bool = False  # True if it was written before the first step, so that a restart writes it again
    may_travel: bool = False  # set by the coordinator, unless the file is withheld from other machines


class SavedFileList:
    """``path in files`` is true for a saved file, and for each directory above one."""

    def __init__(self) -> None:
        self.mtime_ns_by_path = dict[str, int]()  # 0 for a directory
        self.num_publications = 0
        self._publication_by_path = dict[str, int]()  # the latest one of each path, in ascending order

    def __contains__(self, path: str) -> bool:
        return path in self.mtime_ns_by_path

    def add(self, mtime_ns_by_path: Mapping[str, int]) -> None:
        self.num_publications += 1
        for path, mtime_ns in mtime_ns_by_path.items():
            self.mtime_ns_by_path |= dict.fromkeys(iter_path_and_parents(path), 0) | {path: mtime_ns}
            self._publication_by_path.pop(path, None)
            self._publication_by_path[path] = self.num_publications

    def find_changes(self, num_known_publications: int) -> dict[str, int]:
        changes = {}
        for path, publication in reversed(self._publication_by_path.items()):
            if publication <= num_known_publications:
                break
            changes[path] = self.mtime_ns_by_path[path]
        return changes


class SavedVersions:
    """If several machines have written a path, an overwritten version counts before others, then the lowest rank's."""

    def __init__(self) -> None:
        self._versions_by_path = dict[str, dict[Writer, SavedFile]]()

    def add(self, writer: Writer, files: Mapping[str, SavedFile]) -> list[str]:
        """Returns the paths that this rank has written on the coordinator's machine before it moved."""
        outdated = []
        for path, file in files.items():
            for directory in iter_path_and_parents(path.rpartition("/")[0]):
                self._versions_by_path.setdefault(directory, {})[writer] = SavedFile(0)
            versions = self._versions_by_path.setdefault(path, {})
            earlier = versions.pop(writer, file)
            if file.is_overwritten:
                for other in [other for other in versions if other.rank == writer.rank]:
                    del versions[other]
                    outdated += [path] * (not other.host)
            versions[writer] = replace(file, is_overwritten=file.is_overwritten or earlier.is_overwritten)
        return outdated

    def remove(self, remover: Writer, top: str) -> list[str]:
        """Forgets the files at and below ``top``, and returns them. Only worker 0 removes its own: the others may just
        tidy their machines."""
        versions = self._versions_by_path.get(top, {})
        is_directory = any(not file.mtime_ns for file in versions.values())
        removed = []
        for path in [each for each in self._versions_by_path if is_within(each, top)] if is_directory else [top]:
            versions = self._versions_by_path.get(path, {})
            for writer in [writer for writer in versions if writer.rank or not remover.rank]:
                del versions[writer]
                removed += [path] * (not versions)
        return removed

    def find_versions(self, path: str) -> dict[Writer, SavedFile]:
        return self._versions_by_path.get(path, {})

    def find_current_host(self, path: str) -> str:
        versions = self.find_versions(path)
        return min(versions, key=lambda each: (not versions[each].is_overwritten, each), default=Writer()).host

    def find_current_mtime_ns(self, path: str) -> int:
        host = self.find_current_host(path)
        return max(
            (file.mtime_ns for writer, file in self.find_versions(path).items() if writer.host == host), default=0
        )

    def list_remote_writers(self, path: str) -> list[Writer]:
        """Returns the writers on other machines that must be asked for this file, or for this directory's files."""
        host = self.find_current_host(path)
        return sorted(
            writer
            for writer, file in self.find_versions(path).items()
            if writer.host and not file.is_collected and (writer.host == host or not file.mtime_ns)
        )

    def iter_uncollected(self) -> Iterator[tuple[str, Writer, SavedFile]]:
        """Yields the versions of files that only other machines have."""
        for path, versions in self._versions_by_path.items():
            for writer, file in versions.items():
                if writer.host and file.mtime_ns and not file.is_collected:
                    yield path, writer, file
