"""Takes a snapshot of the script, the user's modules and the script's small files when a run starts, and compares
snapshots. ``snapshot_reads.py`` gives the files to workers."""

from __future__ import annotations

import hashlib
import os
import time
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from paceline.config import Job
from paceline.core.process.entrypoint import MODULE, LaunchedFunction, Script
from paceline.core.process.named_files import FILE_BYTES, SETTINGS, named_files
from paceline.core.process.script_source import file_of

DOCUMENT = "script"  # each checkpoint has the snapshot, without contents, in the file script.json
PROGRAM = (".py", *SETTINGS)  # suffixes of the files that decide what a script does; other files count as data
WRITTEN = "written"  # the mark of a file that the run has written
_MARKS = ".file-marks"


class FileSnapshot(msgspec.Struct, frozen=True):
    """The files of a run at its start. All paths are absolute, and those of the machine that took the snapshot."""

    script: str = ""
    args: tuple[str, ...] = ()
    directory: str = ""  # the working directory
    taken_ns: int = 0
    hashes: dict[str, str] = {}  # of modules and small text files
    data_hashes: dict[str, str] = {}  # of binary and large files
    contents: dict[str, bytes] = {}  # of the files in ``hashes``, as far as workers are to get them

    def name(self, path: str) -> str:
        """Returns a file's path relative to the script, which is the same on all machines."""
        return os.path.relpath(path, os.path.dirname(self.script))

    def mark(self, directory: Path, kind: str, path: str) -> Path:
        """Returns the empty file in the run's ``directory`` that records a fact, such as WRITTEN, about a file."""
        return directory / _MARKS / f"{kind}-{hash_of(os.fsencode(f'{self.taken_ns} {self.name(path)}'))}"

    def without_contents(self) -> FileSnapshot:
        return replace(self, contents={})

    def for_other_machines(self, job: Job) -> FileSnapshot:
        """Returns what other machines get. They only compare files without a suffix, such as ``hostname``, which tend
        to be a machine's own. With data of their own, they get only modules, and compare only settings files."""
        if job.data != "own":
            kept = {path: text for path, text in self.contents.items() if Path(path).suffix or path == self.script}
            return replace(self, contents=kept)
        hashes = {path: found for path, found in self.hashes.items() if path.endswith(PROGRAM) or path == self.script}
        contents = {path: self.contents[path] for path in hashes if not path.endswith(SETTINGS)}
        return replace(self, hashes=hashes, data_hashes={}, contents=contents)


def take_snapshot(program: Script | LaunchedFunction) -> FileSnapshot:
    """Reads the files that the program may use. The snapshot is empty if the program has no file, as in a notebook."""
    script = program if isinstance(program, Script) else _script_of(program)
    main, taken_ns = file_of(script), time.time_ns()
    if main is None:
        return FileSnapshot()
    found = {str(path): content for path, content in named_files(script, main).items()}
    contents = {path: content for path, content in found.items() if content is not None}
    return FileSnapshot(
        script=os.path.abspath(main),
        args=script.args,
        directory=os.getcwd(),
        taken_ns=taken_ns,
        hashes={path: hash_of(content) for path, content in contents.items()},
        data_hashes={path: hash_of_file(path) for path in found if path not in contents},
        contents=contents,
    )


def _script_of(function: LaunchedFunction) -> Script:
    if name := function.main.get("init_main_from_name"):
        return Script(Path(MODULE), (str(name),))
    return Script(Path(str(function.main.get("init_main_from_path", os.devnull))))


def hash_of(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]


def hash_of_file(path: str) -> str:
    """Returns a file's hash, or "" if it cannot be read. Of a large file, hashes the size and the first FILE_BYTES."""
    with suppress(OSError):
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            size_bytes = os.fstat(descriptor).st_size
            return hash_of(os.pread(descriptor, FILE_BYTES, 0) + (b"%d" % size_bytes) * (size_bytes > FILE_BYTES))
        finally:
            os.close(descriptor)
    return ""


class FileChanges(msgspec.Struct, frozen=True):
    """The differences between two snapshots, as paths relative to the script."""

    edited: list[str]
    added: list[str]
    removed: list[str]


def file_changes(before: FileSnapshot, now: FileSnapshot, directory: Path) -> FileChanges:
    """Compares the modules and small text files of two snapshots, which may be from different machines or folders.
    Leaves out the files that the run in ``directory`` has written since ``before``."""
    changes, hashes = FileChanges([], [], []), now.hashes | now.data_hashes
    if not (before.script and now.script):
        return changes
    unmatched = {now.name(path): path for path in hashes}
    for path, known in (before.hashes | before.data_hashes).items():
        name = before.name(path)
        if path == before.script or (name not in unmatched and path in hashes):
            name = now.name(now.script if path == before.script else path)
        # A file that the script no longer names may still exist.
        here = unmatched.pop(name, os.path.join(os.path.dirname(now.script), name))
        if path in before.hashes and not before.mark(directory, WRITTEN, path).exists():
            found = hashes.get(here) or hash_of_file(here)
            if found != known:
                (changes.edited if found else changes.removed).append(name)
    for name, path in unmatched.items():
        there = os.path.join(os.path.dirname(before.script), name)
        if name.endswith(PROGRAM) and not before.mark(directory, WRITTEN, there).exists() and _is_newer(path, before):
            changes.added.append(name)
    return changes


def _is_newer(path: str, snapshot: FileSnapshot) -> bool:
    with suppress(OSError):
        return os.stat(path).st_ctime_ns > snapshot.taken_ns
    return False
