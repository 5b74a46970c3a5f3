"""Reads a run's log of the files that its workers have saved. Every machine has that log, so each can tell which
version of a file is the run's newest.

A file has the same *name* on all machines: ``run/PATH`` in the run's directory, ``work/PATH`` in the working directory,
and otherwise ``root/PATH``.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from paceline.core.process.machine_directories import as_on_first_machine
from paceline.hosts.files.file_requests import PublishSavedFiles, decode_json
from paceline.protocol.hosts.file_plan import WEIGHT_SUFFIXES, is_within
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.protocol.hosts.saved_files import SavedFile, SavedVersions, Writer
from paceline.system.paths import abspath, join_path

SAVED_FILES_LOG = "logs/saved-files.log"  # among the logs, so that the standby has it too
WEIGHTS_OFFSET_KEY = "weights_log_offset"  # in the state of a checkpoint that the standby writes
_MAX_SETUP_FILES = 100  # in one line; more are a data set that the script has unpacked

Roots = dict[str, Path]  # "work": the working directory; "run": the run's directory


class SavedFileLog:
    """``path_by_name``: where each file was last saved, if the script ran on this machine.
    ``weights_offset``: the end of the last line about weights that the standby is to get."""

    def __init__(self, roots: Roots) -> None:
        self.roots = roots
        self.path_by_name = dict[str, str]()
        self.weights_offset = 0
        self._versions = SavedVersions()
        self._history = set[tuple[str, int]]()
        self._offset = 0

    def read_new_lines(self) -> bool:
        """Returns False if there are none."""
        start = self._offset
        with suppress(OSError), (self.roots["run"] / SAVED_FILES_LOG).open("rb") as log:
            log.seek(start)
            for line in filter(lambda line: line.endswith(b"\n"), log):
                self._offset += len(line)
                with suppress(InvalidMessageError):  # a line that a kill has cut off
                    self._add(decode_log_line(line))
        return self._offset > start

    def _add(self, publication: PublishSavedFiles) -> None:
        for path in publication.removed:
            self._versions.remove(publication.writer, self._name(path))
        is_data_set = sum(file.is_from_setup for file in publication.files.values()) > _MAX_SETUP_FILES
        for path, file in publication.files.items():
            if file.mtime_ns and not (is_data_set and file.is_from_setup):
                name = self._name(path)
                self._versions.add(publication.writer, {name: file})
                self._history.add((name, file.mtime_ns))
                self.path_by_name[name] = join_path(abspath(self.roots["work"]), path)
                if name.endswith(WEIGHT_SUFFIXES) and file.may_travel and not publication.writer.host:
                    self.weights_offset = self._offset

    def _name(self, logged_path: str) -> str:
        path = as_on_first_machine(join_path(abspath(self.roots["work"]), logged_path))
        for root in ("run", "work"):
            if is_within(path, directory := as_on_first_machine(abspath(self.roots[root]))):
                return root + path.removeprefix(directory.rstrip("/"))
        return f"root{path}"

    def locate(self, name: str) -> Path:
        root, _, path = name.partition("/")
        return self.roots.get(root, Path("/")) / path

    def find_versions(self, name: str) -> dict[Writer, SavedFile]:
        """Returns each worker's last version of a file. The one that counts comes first."""
        versions = self._versions.find_versions(name)
        return dict(sorted(versions.items(), key=lambda item: (not item[1].is_overwritten, item[0])))

    def is_last_version(self, name: str, mtime_ns: int) -> bool:
        return any(file.mtime_ns == mtime_ns for file in self.find_versions(name).values())

    def has_grown(self, name: str, mtime_ns: int) -> bool:
        """True if the coordinator's machine has changed the file since the log's last line about it. A worker does not
        report that it appends to a known file."""
        files = (file for writer, file in self.find_versions(name).items() if not writer.host)
        return any(0 < file.mtime_ns < mtime_ns for file in files)

    def is_superseded(self, name: str, mtime_ns: int) -> bool:
        """True for a version that the script has saved, and later saved again."""
        return (name, mtime_ns) in self._history and not self.is_last_version(name, mtime_ns)


def decode_log_line(line: bytes) -> PublishSavedFiles:
    """Version 0.7.0 wrote only the paths and times of worker 0's files. Raises InvalidMessageError."""
    with suppress(InvalidMessageError):
        mtime_ns_by_path = decode_json(line, dict[str, int])
        return PublishSavedFiles(Writer(), {path: SavedFile(ns) for path, ns in mtime_ns_by_path.items()})
    publication: PublishSavedFiles = decode_json(line, PublishSavedFiles)
    return publication
