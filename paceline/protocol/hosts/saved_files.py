"""The list of the files that worker 0 has saved in a run."""

from __future__ import annotations

from collections.abc import Mapping

from paceline.protocol.hosts.file_plan import iter_path_and_parents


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
