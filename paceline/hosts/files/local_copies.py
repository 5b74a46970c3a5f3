"""Puts fetched files where the script looks for them, and never replaces or deletes a file of the user's.

~/.cache/paceline/me@laptop/fetched/PATH     where a file arrives; it stays there if PATH is taken or not writable
                           /placed/HASH      marks a path as paceline's, while it keeps its size and time
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto

from paceline.protocol.hosts.file_plan import FileStatus, is_within, iter_path_and_parents

_DIRECTORY_MARK = "directory"


class Owner(Enum):
    """Who has made a file or directory of this machine."""

    NOBODY = auto()  # it does not exist
    PACELINE = auto()  # a copy; or a directory that paceline or a script has made, which may be filled with copies
    THIS_RUN = auto()
    EARLIER_RUN = auto()  # a script that ran in paceline's copy of the project
    USER = auto()


class LocalCopies:
    """``directory``: this machine's cache for the first machine's files. ``run_start_ns``: by the clock of this
    machine's files. Methods raise OSError."""

    def __init__(self, directory: str, run_start_ns: int) -> None:
        self._directory = directory
        self._run_start_ns = run_start_ns
        self.fetched_directory = f"{directory}/fetched"

    def find_owner(self, path: str) -> Owner:
        try:
            status = os.stat(path)
        except OSError:
            return Owner.NOBODY
        real_path = os.path.realpath(path)
        if os.access(self._mark_path(real_path, _stat_signature(status)), os.F_OK):
            return Owner.PACELINE
        is_in_copy = is_within(real_path, self._directory)
        if stat.S_ISDIR(status.st_mode):
            return Owner.PACELINE if is_in_copy else Owner.USER
        if status.st_ctime_ns >= self._run_start_ns:
            return Owner.THIS_RUN
        return Owner.EARLIER_RUN if is_in_copy else Owner.USER

    def find_current_copy(self, path: str, wanted: FileStatus) -> str | None:
        """Returns where this machine has the file, judging by size and time, as rsync does."""
        for candidate in (path, self.fetched_directory + path):
            with suppress(OSError):
                status = os.stat(candidate)
                if (status.st_size, status.st_mtime_ns) == (wanted.size_bytes, wanted.mtime_ns):
                    return candidate
        return None

    def place(self, path: str) -> str:
        """Moves a fetched file to ``path``, if it may. Returns where the file is."""
        fetched = self.fetched_directory + path
        directory = os.path.dirname(path)
        # In the copy of the project, a link to the user's file may go.
        is_in_copy = is_within(os.path.realpath(directory), self._directory)
        owner = self.find_owner(path)
        may_replace = owner is Owner.PACELINE or (is_in_copy and owner is not Owner.THIS_RUN)
        if (os.path.lexists(path) and not may_replace) or self.make_directory(directory) != directory:
            return fetched
        temporary = f"{directory}/.paceline-{os.urandom(4).hex()}"
        try:
            try:
                os.link(fetched, temporary)
            except OSError:  # another file system
                shutil.copy2(fetched, temporary)
            # Mark first: another worker would take an unmarked file for one that the script has written.
            self._mark(path, _stat_signature(os.stat(temporary)))
            os.replace(temporary, path)
        except OSError:
            with suppress(OSError):
                os.unlink(temporary)
            return fetched
        os.unlink(fetched)
        return path

    def make_directory(self, path: str) -> str:
        """Returns ``path``; or the directory that stands for it, if it cannot be made."""
        missing = [each for each in iter_path_and_parents(path) if not os.path.isdir(each)]
        try:
            for directory in reversed(missing):
                self.mark_directory(directory)
                os.makedirs(directory, 0o700, exist_ok=True)
        except OSError:
            os.makedirs(self.fetched_directory + path, exist_ok=True)
            return self.fetched_directory + path
        return path

    def mark_directory(self, path: str) -> None:
        self._mark(path, _DIRECTORY_MARK)

    def mark_saved(self, path: str) -> None:
        """Notes for later runs that worker 0 has saved this version of the file here."""
        with suppress(OSError):
            self._mark(os.path.realpath(path), f"saved {_stat_signature(os.stat(path))}")

    def is_marked_saved(self, path: str) -> bool:
        return os.access(self._mark_path(os.path.realpath(path), f"saved {_stat_signature(os.stat(path))}"), os.F_OK)

    def discard(self, path: str, *, keeps_used_directories: bool = True) -> None:
        """Deletes the copies at or below ``path``. A script may be about to write into a directory that this run has
        used."""
        with suppress(OSError):
            os.unlink(self.fetched_directory + path)
        with suppress(OSError):
            if self.find_owner(path) is not Owner.PACELINE:
                return
            if not os.path.isdir(path):
                os.unlink(path)
                return
            is_old = os.stat(path).st_ctime_ns < self._run_start_ns
            for name in os.listdir(path):
                self.discard(f"{path}/{name}", keeps_used_directories=keeps_used_directories)
            if (is_old or not keeps_used_directories) and not is_within(os.getcwd(), path):
                os.rmdir(path)

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Makes the processes of this machine take turns, so that a file travels once."""
        self._create_directories()
        with open(f"{self._directory}/placed/lock", "wb") as file:
            with suppress(OSError):  # some network file systems have no locks
                fcntl.lockf(file, fcntl.LOCK_EX)
            yield

    def _mark(self, path: str, version: str) -> None:
        directory, name = os.path.split(path)
        mark = self._mark_path(os.path.join(os.path.realpath(directory), name), version)
        self._create_directories()
        os.close(os.open(mark, os.O_CREAT | os.O_WRONLY, 0o600))

    def _mark_path(self, real_path: str, version: str) -> str:
        return f"{self._directory}/placed/{hashlib.sha256(os.fsencode(f'{version} {real_path}')).hexdigest()[:32]}"

    def _create_directories(self) -> None:
        for directory in (os.path.dirname(self._directory), self._directory, f"{self._directory}/placed"):
            if not os.access(directory, os.F_OK):
                os.makedirs(directory, 0o700, exist_ok=True)


def _stat_signature(status: os.stat_result) -> str:
    return _DIRECTORY_MARK if stat.S_ISDIR(status.st_mode) else f"{status.st_ino} {status.st_size} {status.st_mtime_ns}"
