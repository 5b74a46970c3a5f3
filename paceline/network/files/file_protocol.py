"""Encodes and validates the listings, requests and answers of the file service.

    request:  may the answer be compressed?   (SHA-256, offset, size) for each range
    answer:   plain, compressed or refused    the ranges' bytes, concatenated; or the reason

Hosts without paceline run this file, so it needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import json
import os
import re
import struct
import zlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from paceline.system.paths import find_same_file, is_valid_name

CHUNK_BYTES = 1 << 20  # the most that one request may ask for
MAX_ANSWER_BYTES = CHUNK_BYTES + 1
# All pending requests together fit into a pipe's 64 KiB, so that the two ends never both wait to write.
MAX_RANGES_PER_REQUEST = 128
MAX_PENDING_REQUESTS = 8
PARTIAL_DIRECTORY = ".paceline-partial"  # holds the files that have not fully arrived

_RANGE = struct.Struct("!32sQI")
_PLAIN = b"\0"
_COMPRESSED = b"\1"
_REFUSED = b"\2"
_SHA256_PATTERN = re.compile(r"[0-9a-f]{64}")
_MAX_NAME_BYTES = 4096
_SAMPLE_BYTES = 4096
_MAX_USEFUL_RATIO = 0.88  # float32 weights shrink to 0.93, and slowly


class FileTransferError(OSError):
    """Files cannot be fetched: the peer has sent something invalid, a file has changed, or the disk is too full."""


class FileEntry(NamedTuple):
    """A file in a listing. ``name``: its path below the receiver's directory. ``sha256``: in hexadecimal."""

    name: str
    size_bytes: int
    mtime_ns: int
    mode: int
    sha256: str


class ContentRange(NamedTuple):
    """Some bytes of the content that has this hash."""

    sha256: str
    offset: int
    size_bytes: int


def check_name(name: str) -> None:
    """Raises FileTransferError unless ``name`` is a relative path that stays below its directory."""
    try:
        is_valid = len(os.fsencode(name)) <= _MAX_NAME_BYTES and "\0" not in name
    except UnicodeError:
        is_valid = False
    if not is_valid or not {"", ".", "..", PARTIAL_DIRECTORY}.isdisjoint(name.split("/")):
        raise FileTransferError(f"{name[:200]!r} is not a path below the directory of the copy")
    check_system_name(name)


def check_system_name(name: str) -> None:
    if not is_valid_name(name):
        raise FileTransferError(f"{name[:200]!r} is not a valid file name on this system")


def check_entries(entries: Sequence[FileEntry]) -> None:
    """Raises FileTransferError unless the entries are valid, and can all exist in one directory."""
    size_by_hash: dict[str, int] = {}
    directories = set()
    for entry in entries:
        if not (
            tuple(map(type, entry)) == (str, int, int, int, str)
            and 0 <= entry.size_bytes < 2**62
            and abs(entry.mtime_ns) < 2**63
            and 0 <= entry.mode <= 0o777
            and _SHA256_PATTERN.fullmatch(entry.sha256)
            and size_by_hash.setdefault(entry.sha256, entry.size_bytes) == entry.size_bytes
        ):
            raise FileTransferError(f"the list of files has an invalid entry: {repr(entry)[:300]}")
        check_name(entry.name)
        directory = entry.name.rpartition("/")[0]
        while directory not in directories:
            directories.add(directory)
            directory = directory.rpartition("/")[0]
    if len({entry.name for entry in entries} - directories) < len(entries):
        raise FileTransferError("the list of files has a name twice")
    check_names_differ([*sorted(directories), *(entry.name for entry in entries)])


def check_names_differ(names: Iterable[str]) -> None:
    """Raises FileTransferError if this system would store two of the files under one name."""
    same = find_same_file(names)
    if same:
        raise FileTransferError(
            f"{same[0][-200:]!r} and {same[1][-200:]!r} differ only in case, which this system ignores"
        )


def encode_listing(entries: Iterable[FileEntry]) -> bytes:
    """Encodes entries, also those whose names are not UTF-8."""
    return json.dumps(list(entries), separators=(",", ":")).encode()


def decode_listing(data: bytes) -> list[FileEntry]:
    """Raises FileTransferError."""
    try:
        entries = [FileEntry(*fields) for fields in json.loads(data)]
    except (ValueError, TypeError, RecursionError):
        raise FileTransferError("the list of files is damaged") from None
    check_entries(entries)
    return entries


def encode_request(ranges: Iterable[ContentRange], *, may_compress: bool) -> bytes:
    packed = (_RANGE.pack(bytes.fromhex(sha256), offset, size_bytes) for sha256, offset, size_bytes in ranges)
    return (_COMPRESSED if may_compress else _PLAIN) + b"".join(packed)


def decode_request(request: bytes) -> tuple[list[ContentRange], bool]:
    """Returns the ranges, and whether the answer may be compressed. Raises FileTransferError."""
    num_ranges, rest = divmod(len(request) - 1, _RANGE.size)
    if request[:1] not in (_PLAIN, _COMPRESSED) or rest or num_ranges > MAX_RANGES_PER_REQUEST:
        raise FileTransferError("the request is damaged")
    ranges = [ContentRange(digest.hex(), offset, size) for digest, offset, size in _RANGE.iter_unpack(request[1:])]
    if sum(each.size_bytes for each in ranges) > CHUNK_BYTES:
        raise FileTransferError(f"the request asks for more than {CHUNK_BYTES} bytes")
    return ranges, request[:1] == _COMPRESSED


def encode_answer(data: bytes, *, may_compress: bool) -> bytes:
    if may_compress and _is_compressible(data):
        compressed = zlib.compress(data, 1)
        if len(compressed) < len(data):
            return _COMPRESSED + compressed
    return _PLAIN + data


def _is_compressible(data: bytes) -> bool:
    sample = b"".join(data[start : start + _SAMPLE_BYTES] for start in range(0, len(data), CHUNK_BYTES // 8))
    return len(zlib.compress(sample, 1)) < _MAX_USEFUL_RATIO * len(sample)


def encode_refusal(reason: str) -> bytes:
    return _REFUSED + reason.encode(errors="replace")


def decode_answer(answer: bytes, size_bytes: int) -> bytes:
    """Returns exactly ``size_bytes``, and never decompresses more. Raises FileTransferError."""
    kind = answer[:1]
    data = answer[1:]
    if kind == _REFUSED:
        raise FileTransferError("".join(filter(str.isprintable, data[:1000].decode(errors="replace"))))
    if kind == _COMPRESSED:
        try:
            data = zlib.decompressobj().decompress(data, size_bytes + 1)
        except zlib.error:
            raise FileTransferError("a compressed answer is damaged") from None
    if kind not in (_PLAIN, _COMPRESSED) or len(data) != size_bytes:
        raise FileTransferError(f"an answer does not have the {size_bytes} bytes that were requested")
    return data
