"""Serves files by the SHA-256 of their contents. A request names no path, so only offered contents can be read."""

from __future__ import annotations

import hashlib
import os
import stat
import threading
import time
from dataclasses import dataclass
from typing import BinaryIO

from paceline.network.files import file_protocol
from paceline.network.files.file_protocol import CHUNK_BYTES, ContentRange, FileEntry, FileTransferError

# A file that is younger may be written again without getting a new modification time, so its hash is not cached.
_MIN_CACHED_AGE_NS = 20_000_000


class FileServer:
    """Answers the requests of any number of receivers. Thread-safe.

    ``known_hashes``: the ``hash_by_version`` of an earlier server, whose unchanged files are then not hashed again.
    """

    def __init__(self, known_hashes: dict[str, str] | None = None) -> None:
        self._known_hashes = known_hashes or {}
        self.hash_by_version = dict[str, str]()
        self._lock = threading.Lock()
        self._content_by_hash = dict[str, bytes | _OfferedPaths]()

    def offer(self, name: str, path: str | os.PathLike[str]) -> FileEntry:
        """Makes the file's present content fetchable, for as long as the file stays or only grows. Raises OSError."""
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode):
            raise FileTransferError(f"{path} is not a regular file")
        version = file_version(status)
        is_settled = abs(time.time_ns() - status.st_mtime_ns) > _MIN_CACHED_AGE_NS
        sha256 = self.hash_by_version.get(version) or self._known_hashes.get(version)
        if sha256 is None:
            with open(path, "rb") as file:
                sha256 = _hash_range(file, 0, status.st_size)
        if is_settled:
            self.hash_by_version[version] = sha256
        with self._lock:
            content = self._content_by_hash.setdefault(sha256, _OfferedPaths(status.st_size, {}))
            if isinstance(content, _OfferedPaths):
                content.version_by_path[os.path.abspath(path)] = version
        return FileEntry(name, status.st_size, status.st_mtime_ns, status.st_mode & 0o755 | 0o600, sha256)

    def offer_bytes(self, name: str, data: bytes) -> FileEntry:
        """Makes ``data`` fetchable as a file, such as a listing that is too long for one message."""
        sha256 = hashlib.sha256(data).hexdigest()
        with self._lock:
            self._content_by_hash[sha256] = data
        return FileEntry(name, len(data), time.time_ns(), 0o600, sha256)

    def answer(self, request: bytes) -> bytes:
        """Returns the answer to a request. If that is invalid or a file cannot be read, the answer has the reason."""
        try:
            ranges, may_compress = file_protocol.decode_request(request)
            return file_protocol.encode_answer(b"".join(map(self._read, ranges)), may_compress=may_compress)
        except OSError as error:
            return file_protocol.encode_refusal(str(error))

    def _read(self, wanted: ContentRange) -> bytes:
        content = self._content_by_hash.get(wanted.sha256)
        stop = wanted.offset + wanted.size_bytes
        if content is None or stop > (len(content) if isinstance(content, bytes) else content.size_bytes):
            raise FileTransferError(f"no file with the hash {wanted.sha256[:12]} and {stop} bytes was offered")
        if isinstance(content, bytes):
            return content[wanted.offset : stop]
        return content.read(wanted.offset, wanted.size_bytes)


@dataclass(frozen=True)
class _OfferedPaths:
    """The files that had the same content when they were offered."""

    size_bytes: int
    version_by_path: dict[str, str]

    def read(self, offset: int, size_bytes: int) -> bytes:
        """Reads from an unchanged file, or else from the last one, which may only have grown."""
        for path, version in self.version_by_path.copy().items():
            if os.path.exists(path) and file_version(os.stat(path)) == version:
                break
        with open(path, "rb") as file:
            return _read_exactly(file, offset, size_bytes)


def file_version(status: os.stat_result) -> str:
    """Returns the key of a file in the cache of hashes."""
    return f"{status.st_dev}:{status.st_ino}:{status.st_size}:{status.st_mtime_ns}"


def _hash_range(file: BinaryIO, start: int, stop: int) -> str:
    digest = hashlib.sha256()
    for offset in range(start, stop, CHUNK_BYTES):
        digest.update(_read_exactly(file, offset, min(CHUNK_BYTES, stop - offset)))
    return digest.hexdigest()


def _read_exactly(file: BinaryIO, offset: int, size_bytes: int) -> bytes:
    data = os.pread(file.fileno(), size_bytes, offset)
    if len(data) < size_bytes:
        raise FileTransferError(f"{file.name} was changed while it was copied")
    return data
