"""Fetches listed files into a directory. Trusts no name, size or content, and writes only below that directory.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, BinaryIO

from paceline.network.files.file_protocol import (
    CHUNK_BYTES,
    PARTIAL_DIRECTORY,
    ContentRange,
    FileEntry,
    FileTransferError,
    check_entries,
    check_name,
)
from paceline.network.files.range_reader import RangeReader
from paceline.system.file_clock import change_time_ns
from paceline.system.file_io import open_file, replace_file
from paceline.system.file_locks import lock_file, unlock_file
from paceline.system.operating_system import CAN_REMOVE_OPEN_FILES
from paceline.system.paths import join_path

if TYPE_CHECKING:
    from paceline.network.files.file_channel import FileChannel

_MAX_PARTIAL_AGE_S = 7 * 24 * 3600


def fetch_files(
    channel: FileChannel,
    entries: Sequence[FileEntry],
    directory: str | os.PathLike[str],
    *,
    on_progress: Callable[[int, int], None] = lambda done_bytes, total_bytes: None,
    should_yield: Callable[[], bool] = lambda: False,
    min_free_bytes: int = 0,
) -> list[FileEntry]:
    """Brings the files up to date in ``directory``, and returns the entries that it had to write.

    A file is up to date if it has the entry's size, and its time or hash. Any other is replaced atomically, as is a
    symbolic link on its path. Equal contents travel once. A later call continues a cut transfer, also within a file.
    Calls for one directory take turns, also between processes.

    ``on_progress(done_bytes, total_bytes)``: counts the bytes that must travel, before compression.
    ``should_yield()``: True while training needs the link. ``min_free_bytes``: disk space that must remain.
    Raises FileTransferError, other OSErrors, and the channel's errors.
    """
    check_entries(entries)
    tree = ConfinedDirectory(os.fspath(directory))
    with _lock_partial_directory(tree.root) as partial_directory:
        missing = []
        stored_by_hash = {}
        for entry in entries:
            if _refresh_if_same(tree.prepare_path(entry.name), entry):
                stored_by_hash[entry.sha256] = entry
            else:
                missing.append(entry)
        range_by_hash = {
            entry.sha256: _missing_range(os.path.join(partial_directory, entry.sha256), entry)
            for entry in missing
            if entry.sha256 not in stored_by_hash
        }
        total_bytes = sum(each.size_bytes for each in range_by_hash.values())
        check_free_space(tree.root, total_bytes, min_free_bytes)
        done_bytes = 0
        on_progress(done_bytes, total_bytes)

        def report_progress(chunks: Iterable[memoryview]) -> Iterator[memoryview]:
            nonlocal done_bytes
            for chunk in chunks:
                yield chunk
                done_bytes += len(chunk)
                on_progress(done_bytes, total_bytes)

        with RangeReader(channel, range_by_hash.values(), should_yield) as reader:
            for entry in missing:
                partial = os.path.join(partial_directory, entry.sha256)
                if entry.sha256 in stored_by_hash:
                    _duplicate(tree, stored_by_hash[entry.sha256], entry, partial, min_free_bytes)
                else:
                    chunks = reader.iter_chunks(range_by_hash[entry.sha256].size_bytes)
                    _append_and_verify(partial, entry, report_progress(chunks))
                _set_mode_and_time(partial, entry)
                replace_file(partial, tree.prepare_path(entry.name))
                stored_by_hash[entry.sha256] = entry
    return missing


def fetch_bytes(channel: FileChannel, entry: FileEntry, max_bytes: int) -> bytes:
    """Fetches one file into memory. Raises FileTransferError, and the channel's errors."""
    check_entries([entry])
    if entry.size_bytes > max_bytes:
        raise FileTransferError(f"{entry.name!r} has more than {max_bytes:,} bytes")
    with RangeReader(channel, [ContentRange(entry.sha256, 0, entry.size_bytes)]) as reader:
        data = b"".join(reader.iter_chunks(entry.size_bytes))
    if hashlib.sha256(data).hexdigest() != entry.sha256:
        raise changed_file_error(entry.name)
    return data


def changed_file_error(name: str) -> FileTransferError:
    return FileTransferError(f"{name!r} was changed or damaged while it was copied")


def check_free_space(directory: str | os.PathLike[str], size_bytes: int, min_free_bytes: int = 0) -> None:
    """Raises FileTransferError if writing ``size_bytes`` would leave less than ``min_free_bytes``."""
    disk = shutil.disk_usage(directory)
    if size_bytes and disk.total and size_bytes + min_free_bytes > disk.free:  # a total of 0: the space is unknown
        reserve = f", of which {min_free_bytes / 1e6:,.1f} MB must stay free" if min_free_bytes else ""
        raise FileTransferError(
            f"the copy needs {size_bytes / 1e6:,.1f} MB, and {directory} has {disk.free / 1e6:,.1f} MB{reserve}"
        )


class ConfinedDirectory:
    """Maps names from another machine to paths that cannot lead out of the directory ``root``."""

    def __init__(self, root: str) -> None:
        self.root = root
        self._real_directories = {""}

    def prepare_path(self, name: str) -> str:
        """Returns a file's path, and creates its directories in place of any links or files. Raises OSError."""
        check_name(name)
        missing = []
        directory = os.path.dirname(name)
        while directory not in self._real_directories:
            missing.append(directory)
            directory = os.path.dirname(directory)
        for directory in reversed(missing):
            path = os.path.join(self.root, directory)
            if os.path.islink(path) or os.path.isfile(path):
                os.unlink(path)
            os.makedirs(path, exist_ok=True)
            self._real_directories.add(directory)
        return join_path(self.root, name)


@contextmanager
def _lock_partial_directory(root: str) -> Iterator[str]:
    """Yields the directory for incomplete files, once no other fetch uses it. Removes it if it ends up empty."""
    directory = os.path.join(root, PARTIAL_DIRECTORY)
    lock_path = os.path.join(directory, "lock")
    os.makedirs(root, exist_ok=True)
    with _open_and_lock(lock_path):
        try:
            yield directory
        finally:
            with suppress(OSError):
                for file in list(os.scandir(directory)):
                    if file.name != "lock" and change_time_ns(file.stat()) / 1e9 < time.time() - _MAX_PARTIAL_AGE_S:
                        os.unlink(file)
                os.unlink(lock_path)
                os.rmdir(directory)
    if not CAN_REMOVE_OPEN_FILES:
        with suppress(OSError):  # another fetch has the lock open
            os.unlink(lock_path)
            os.rmdir(directory)


@contextmanager
def _open_and_lock(path: str) -> Iterator[None]:
    while True:  # the previous holder removes the file and its directory
        with suppress(FileExistsError):
            os.mkdir(os.path.dirname(path), 0o700)
        if os.path.islink(os.path.dirname(path)):
            raise FileTransferError(f"{os.path.dirname(path)} is a symbolic link")
        try:
            descriptor = open_file(path, os.O_RDWR | os.O_CREAT, 0o600, follow_symlinks=False)
        except FileNotFoundError:
            continue
        try:
            with suppress(OSError):  # some network file systems have no locks
                lock_file(descriptor)
            is_current = False
            with suppress(OSError):
                is_current = os.path.samestat(os.fstat(descriptor), os.stat(path))
            if is_current:
                yield
                return
        finally:
            with suppress(OSError):  # closing would not unlock while a forked child has the descriptor
                unlock_file(descriptor)
            os.close(descriptor)


def _refresh_if_same(path: str, entry: FileEntry) -> bool:
    """Returns True if the file has the entry's content. It then also has the entry's mode and time."""
    try:
        status = os.lstat(path)
    except FileNotFoundError:
        return False
    if not stat.S_ISREG(status.st_mode) or status.st_size != entry.size_bytes:
        return False
    if (status.st_mtime_ns, stat.S_IMODE(status.st_mode)) != (entry.mtime_ns, entry.mode):
        with open(path, "rb") as file:
            if _hash_file(file).hexdigest() != entry.sha256:
                return False
        _set_mode_and_time(path, entry)
    return True


def _missing_range(partial: str, entry: FileEntry) -> ContentRange:
    offset = min(os.path.getsize(partial), entry.size_bytes) if os.path.exists(partial) else 0
    return ContentRange(entry.sha256, offset, entry.size_bytes - offset)


def _duplicate(tree: ConfinedDirectory, stored: FileEntry, entry: FileEntry, partial: str, min_free_bytes: int) -> None:
    """Copies a stored file to ``partial``. Links a large one that differs only in its name, such as a library's."""
    with suppress(FileNotFoundError):
        os.unlink(partial)
    if entry.size_bytes >= CHUNK_BYTES and stored._replace(name=entry.name) == entry:
        with suppress(OSError):
            os.link(tree.prepare_path(stored.name), partial)
            return
    check_free_space(tree.root, entry.size_bytes, min_free_bytes)
    shutil.copyfile(tree.prepare_path(stored.name), partial)


def _append_and_verify(partial: str, entry: FileEntry, chunks: Iterable[memoryview]) -> None:
    with open(partial, "a+b") as file:
        file.seek(0)
        digest = _hash_file(file)
        for chunk in chunks:
            file.write(chunk)
            digest.update(chunk)
        is_intact = (file.tell(), digest.hexdigest()) == (entry.size_bytes, entry.sha256)
    if not is_intact:
        os.unlink(partial)
        raise changed_file_error(entry.name)


def _hash_file(file: BinaryIO) -> hashlib._Hash:
    digest = hashlib.sha256()
    for chunk in iter(lambda: file.read(CHUNK_BYTES), b""):
        digest.update(chunk)
    return digest


def _set_mode_and_time(path: str, entry: FileEntry) -> None:
    os.chmod(path, entry.mode & 0o755 | 0o600)
    os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns))
