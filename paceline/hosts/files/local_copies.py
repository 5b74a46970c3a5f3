"""Puts fetched files where the script looks for them, and never replaces or deletes a file of the user's.

~/.cache/paceline/me@laptop/fetched/PATH      where a file arrives; it stays there unless PATH is in the project
                           /placed/HASH       marks a path as paceline's, or as equal to the first machine's file, while
                                              it keeps its size and time
                           /placed/native     lists the folders that native code reads
                           /written/HASH      marks a path that a script has written; holds it while no other machine
                                              has the file (``paceline clean`` reads these)
                           /replaced/TIME/    such files, once a later run needs their paths
"""

from __future__ import annotations

import hashlib
import os
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from functools import lru_cache
from itertools import takewhile
from pathlib import Path

from paceline.hosts.files.cleanup_list import CleanupList
from paceline.hosts.files.file_listing import UNLIMITED_DEPTH, walk_files
from paceline.protocol.hosts.file_plan import FileStatus, is_within, iter_path_and_parents, path_below
from paceline.system.file_clock import change_time_ns, stored_time_ns
from paceline.system.file_io import create_link, is_link_to, open_file, replace_file
from paceline.system.file_locks import lock_bytes
from paceline.system.paths import getcwd, join_path, normpath, realpath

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
    machine's files. ``arrivals_name``: of the directory in which files arrive; only objects with the same one take
    turns. Methods raise OSError."""

    def __init__(self, directory: str, run_start_ns: int, arrivals_name: str = "fetched") -> None:
        self._directory = directory
        self._run_start_ns = run_start_ns
        self._lock_path = f"{directory}/placed/{arrivals_name}.lock"
        self.fetched_directory = f"{directory}/{arrivals_name}"
        self._cleanup_list = CleanupList(f"{directory}/placed")

    def fetched_path(self, path: str) -> str:
        return path_below(self.fetched_directory, path)

    def find_owner(self, path: str) -> Owner:
        try:
            status = os.stat(path)
        except OSError:
            return Owner.NOBODY
        real_path = realpath(path)
        if os.access(self._mark_path(real_path, _stat_signature(status)), os.F_OK):
            return Owner.PACELINE
        is_in_copy = is_within(real_path, self._directory)
        if stat.S_ISDIR(status.st_mode):
            return Owner.PACELINE if is_in_copy else Owner.USER
        if change_time_ns(status) >= self._run_start_ns:
            return Owner.THIS_RUN
        return Owner.EARLIER_RUN if is_in_copy else Owner.USER

    def has_changed_in_run(self, path: str) -> bool:
        return any(file.is_new for file in walk_files(path, UNLIMITED_DEPTH, start_ns=self._run_start_ns))

    def is_in_copy(self, path: str) -> bool:
        return is_within(realpath(os.path.dirname(path)), self._directory)

    def find_current_copy(self, path: str, wanted: FileStatus) -> str | None:
        """Returns where this machine has the file, judging by size and time, as rsync does."""
        for candidate in (path, self.fetched_path(path)):
            with suppress(OSError):
                status = os.stat(candidate)
                if (status.st_size, status.st_mtime_ns) == (wanted.size_bytes, stored_time_ns(wanted.mtime_ns)):
                    return candidate
        return None

    def place(self, path: str) -> str:
        """Moves a fetched file to ``path``, if it may. Returns where the file is."""
        fetched = self.fetched_path(path)
        temporary = f"{os.path.dirname(path)}/.paceline-{os.urandom(4).hex()}"
        try:
            if not self._make_room(path):
                return fetched
            # Mark first: another worker would take an unmarked file for one that the script has written.
            self._mark(path, _stat_signature(os.stat(fetched)))
            with suppress(OSError):
                replace_file(fetched, path)
                return path
            shutil.copy2(fetched, temporary)  # another file system
            self._mark(path, _stat_signature(os.stat(temporary)))
            replace_file(temporary, path)
        except OSError:
            with suppress(OSError):
                os.unlink(temporary)
            return fetched
        os.unlink(fetched)
        return path

    def link(self, path: str) -> str:
        """Makes ``path`` a link to the fetched file until the run's end, if it may. Returns where the file is."""
        fetched = self.fetched_path(path)
        with suppress(OSError):
            self.mark_copy(fetched)
            if self._is_link_to_fetched(path):
                return path
            if self._make_room(path):
                self._cleanup_list.add(path)
                Path(path).unlink(missing_ok=True)
                self._mark(path, _stat_signature(os.stat(fetched)))  # for a hard link
                create_link(fetched, path)
                return path
        return fetched

    def delete_at_end(self, path: str) -> None:
        self.mark_copy(self.fetched_path(path))
        self._cleanup_list.add(self.fetched_path(path))

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """The last process that leaves this block removes the links, the hidden files and the empty directories."""
        with suppress(OSError):
            self._create_directories()
        with self._cleanup_list.in_use(self._remove_temporary):
            yield

    def make_directory(self, path: str) -> str:
        """Returns ``path``; or the directory that stands for it, if it cannot be made."""
        missing = [*takewhile(lambda each: not os.path.isdir(each), iter_path_and_parents(path))]
        try:
            for directory in reversed(missing):
                self.mark_directory(directory)
                os.makedirs(directory, 0o700, exist_ok=True)
                self._cleanup_list.add(directory)
        except OSError:
            os.makedirs(self.fetched_path(path), exist_ok=True)
            return self.fetched_path(path)
        return path

    def mark_directory(self, path: str) -> None:
        self._mark(path, _DIRECTORY_MARK)

    def mark_copy(self, path: str) -> None:
        self._mark(path, _stat_signature(os.stat(path)))

    def mark_equal(self, path: str, source: FileStatus) -> None:
        """Notes that a file of the user's has the content of the first machine's file."""
        with suppress(OSError):
            self._mark(path, _pair_signature(path, source))

    def is_marked_equal(self, path: str, source: FileStatus) -> bool:
        directory, name = os.path.split(path)
        mark = self._mark_path(join_path(_resolve_directory(directory), name), _pair_signature(path, source))
        return os.access(mark, os.F_OK)

    def add_native_folder(self, path: str, suffix: str) -> None:
        if (path, suffix) not in self.list_native_folders():
            with suppress(OSError), open(f"{self._directory}/placed/native", "ab") as file:
                file.write(os.fsencode(f"{path}/{suffix}\0"))

    def list_native_folders(self) -> list[tuple[str, str]]:
        """Returns each folder with the suffix of the files that native code reads there."""
        with suppress(OSError):
            records = os.fsdecode(Path(self._directory, "placed/native").read_bytes()).split("\0")[:-1]
            return [*map(os.path.split, records)]
        return []

    def mark_written(self, real_path: str, *, is_only_copy: bool) -> None:
        """Notes for later runs, and for ``paceline clean``, that a script has written the file here."""
        with suppress(OSError):
            self._create_directories()
            self._written_mark(real_path).write_bytes(os.fsencode(real_path) * is_only_copy)

    def is_marked_written(self, path: str) -> bool:
        return self._written_mark(realpath(path)).exists()

    def select_marked_written(self, directory: str, entries: Iterable[str]) -> list[str]:
        """Like ``is_marked_written`` for many entries of a directory, without a system call for each."""
        with suppress(OSError):
            marks = set(os.listdir(f"{self._directory}/written"))
            real_directory = realpath(directory)
            return [entry for entry in entries if _hash_text(join_path(real_directory, entry)) in marks]
        return []

    def discard(self, path: str, *, keeps_used_directories: bool = True) -> None:
        """Deletes the copies at or below ``path``, and what earlier runs have written in the copy of the project. A
        script may be about to write into a directory that this run has used."""
        owner = self.find_owner(path)
        is_link = self._is_link_to_fetched(path)
        with suppress(OSError):
            if not (is_link and owner is Owner.THIS_RUN):
                os.unlink(self.fetched_path(path))
        with suppress(OSError):
            if is_link and owner is not Owner.THIS_RUN:
                os.unlink(path)
            elif owner is Owner.EARLIER_RUN and self.is_marked_written(path):
                self._back_up_replaced_file(path)
            elif owner is Owner.PACELINE and not os.path.isdir(path):
                os.unlink(path)
            elif owner is Owner.PACELINE:
                is_old = change_time_ns(os.stat(path)) < self._run_start_ns
                for name in os.listdir(path):
                    self.discard(f"{path}/{name}", keeps_used_directories=keeps_used_directories)
                if (is_old or not keeps_used_directories) and not is_within(getcwd(), path):
                    os.rmdir(path)

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Makes the processes of this machine take turns, so that a file travels once."""
        self._create_directories()
        with open(self._lock_path, "wb") as file:
            with suppress(OSError):  # some network file systems have no locks
                lock_bytes(file.fileno())
            yield

    def _make_room(self, path: str) -> bool:
        """True if ``path`` may be created or replaced. In the copy of the project, a link to the user's file may go."""
        if os.path.lexists(path):
            owner = self.find_owner(path)
            if owner is not Owner.PACELINE and (owner is Owner.THIS_RUN or not self.is_in_copy(path)):
                return False
            if owner is Owner.EARLIER_RUN and not os.path.islink(path):
                self._back_up_replaced_file(path)
        return self.make_directory(directory := os.path.dirname(path)) == directory

    def _back_up_replaced_file(self, path: str) -> None:
        """Deletes a file that the first machine has got, and moves any other."""
        mark = self._written_mark(realpath(path))
        if mark.exists() and not mark.read_bytes():
            os.unlink(path)
            return
        target = path_below(
            f"{self._directory}/replaced/{self._run_start_ns // 10**9}", path.removeprefix(self._directory)
        )
        os.makedirs(os.path.dirname(target), exist_ok=True)
        replace_file(path, target)
        if mark.exists():
            self.mark_written(target, is_only_copy=True)
            mark.unlink()

    def _remove_temporary(self, path: str) -> None:
        if self._is_link_to_fetched(path):
            owner = self.find_owner(path)
            os.unlink(path)
            if owner not in (Owner.PACELINE, Owner.NOBODY):  # the script has written through the link
                shutil.move(self.fetched_path(path), path)
        elif os.path.isdir(path):
            if not is_within(getcwd(), path):
                os.rmdir(path)
        elif is_within(path, self.fetched_directory) and self.find_owner(path) is Owner.PACELINE:
            os.unlink(path)

    def _is_link_to_fetched(self, path: str) -> bool:
        return is_link_to(path, self.fetched_path(path))

    def _mark(self, path: str, version: str) -> None:
        directory, name = os.path.split(path)
        mark = self._mark_path(join_path(_resolve_directory(directory), name), version)
        self._create_directories()
        os.close(open_file(mark, os.O_CREAT | os.O_WRONLY, 0o600))

    def _mark_path(self, real_path: str, version: str) -> str:
        return f"{self._directory}/placed/{_hash_text(f'{version} {real_path}')}"

    def _written_mark(self, real_path: str) -> Path:
        return Path(self._directory, "written", _hash_text(real_path))

    def _create_directories(self) -> None:
        if not os.access(f"{self._directory}/written", os.F_OK):
            for name in ("..", ".", "placed", "written"):
                os.makedirs(normpath(f"{self._directory}/{name}"), 0o700, exist_ok=True)


def _resolve_directory(path: str) -> str:
    """A cached ``realpath``. A repeated call costs one ``stat`` instead of one for each parent directory."""
    try:
        status = os.stat(path)
    except OSError:
        return realpath(path)
    return _cached_real_path(path, status.st_dev, status.st_ino)


@lru_cache(maxsize=4096)
def _cached_real_path(path: str, _device: int, _inode: int) -> str:
    return realpath(path)


def _hash_text(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:32]


def _pair_signature(path: str, source: FileStatus) -> str:
    return f"{_stat_signature(os.stat(path))} equals {source.mtime_ns}"


def _stat_signature(status: os.stat_result) -> str:
    return _DIRECTORY_MARK if stat.S_ISDIR(status.st_mode) else f"{status.st_ino} {status.st_size} {status.st_mtime_ns}"
