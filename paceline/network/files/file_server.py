"""Serves files by the SHA-256 of their contents. A request names no path, so only offered contents can be read.

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import hashlib
import os
import stat
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import BinaryIO, NamedTuple

from paceline.network.files.file_protocol import (
    CHUNK_BYTES,
    ContentRange,
    FileEntry,
    FileTransferError,
    decode_request,
    encode_answer,
    encode_refusal,
)
from paceline.system.file_io import read_at

# A file that is younger may be written again without getting a new modification time, so its hash is not cached.
_MIN_CACHED_AGE_NS = 20_000_000


class FileServer:
    """Answers the requests of any number of receivers. Thread-safe.

    ``known_hashes``: the ``hash_by_version`` of an earlier server, whose unchanged files are then not hashed again.
    ``on_hashing()``: called for each chunk that is hashed, so that a waiting receiver can get a sign of life.
    """

    def __init__(
        self, known_hashes: dict[str, str] | None = None, on_hashing: Callable[[], None] = lambda: None
    ) -> None:
        self.on_hashing = on_hashing
        self._known_hashes = known_hashes or {}
        self.hash_by_version: dict[str, str] = {}
        self._lock = threading.Lock()
        self._content_by_hash: dict[str, OpenContent | _OfferedPaths] = {}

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
                sha256 = self._hash(OpenContent(file, status.st_size))
        if is_settled:
            self.hash_by_version[version] = sha256
        with self._lock:
            content = self._content_by_hash.setdefault(sha256, _OfferedPaths(status.st_size, {}))
            if isinstance(content, _OfferedPaths):
                content.version_by_path[os.path.abspath(path)] = version
        return FileEntry(name, status.st_size, status.st_mtime_ns, status.st_mode & 0o755 | 0o600, sha256)

    def offer_bytes(self, name: str, data: bytes) -> FileEntry:
        """Makes ``data`` fetchable as a file, such as a listing that is too long for one message."""
        return self.offer_content(name, OpenContent(data, len(data)))

    def offer_content(self, name: str, content: OpenContent, sha256: str = "") -> FileEntry:
        """``sha256``: the content's hash, if the caller knows it. Raises OSError."""
        sha256 = sha256 or self._hash(content)
        with self._lock:
            self._content_by_hash[sha256] = content
        mode = 0 if isinstance(content.source, bytes) else os.fstat(content.source.fileno()).st_mode
        return FileEntry(name, content.size_bytes, time.time_ns(), mode & 0o755 | 0o600, sha256)

    def _hash(self, content: OpenContent) -> str:
        digest = hashlib.sha256()
        for offset in range(0, content.size_bytes, CHUNK_BYTES):
            digest.update(content.read(offset, CHUNK_BYTES))
            self.on_hashing()
        return digest.hexdigest()

    def answer(self, request: bytes) -> bytes:
        """Returns the answer to a request. If that is invalid or a file cannot be read, the answer has the reason."""
        try:
            ranges, may_compress = decode_request(request)
            return encode_answer(b"".join(map(self._read, ranges)), may_compress=may_compress)
        except OSError as error:
            return encode_refusal(str(error))

    def _read(self, wanted: ContentRange) -> bytes:
        content = self._content_by_hash.get(wanted.sha256)
        stop = wanted.offset + wanted.size_bytes
        if content is None or stop > content.size_bytes:
            raise FileTransferError(f"no file with the hash {wanted.sha256[:12]} and {stop} bytes was offered")
        return content.read(wanted.offset, wanted.size_bytes)


class OpenContent(NamedTuple):
    """Bytes in memory, or in an open file, which stays readable if it is deleted. They begin at ``start``."""

    source: bytes | BinaryIO
    size_bytes: int
    start: int = 0

    def read(self, offset: int, max_bytes: int) -> bytes:
        """Raises OSError."""
        size_bytes = min(max_bytes, self.size_bytes - offset)
        offset += self.start
        if isinstance(self.source, bytes):
            return self.source[offset : offset + size_bytes]
        data = read_at(self.source.fileno(), size_bytes, offset)
        if len(data) < size_bytes:
            raise FileTransferError(f"{self.source.name} was changed while it was copied")
        return data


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
            return OpenContent(file, self.size_bytes).read(offset, size_bytes)


def file_version(status: os.stat_result) -> str:
    """Returns the key of a file in the cache of hashes."""
    return f"{status.st_dev}:{status.st_ino}:{status.st_size}:{status.st_mtime_ns}"
