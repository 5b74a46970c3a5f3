"""Writes and reads the checkpoints of one run. A checkpoint's directory is complete or absent. Reading checks every
byte.

    RUN/checkpoints/step-00000812/   one checkpoint; if the run reaches step 812 again, step-00000812-2
        model.safetensors            tensors; the caller chooses the file's name
        state.json                   other values; the caller chooses the file's name
        manifest.json                written last: step, time, size and SHA-256 of every file, and its own SHA-256
    RUN/checkpoints/.new-..., .old-...   checkpoints that are being written, being deleted, or left by a killed process

A directory gets its name when all its files are on disk, and loses the name before any file is deleted. No file is
overwritten. So a process may be killed, or the host lose power, at any moment, and checkpoints can share a file of
embedding rows through hard links. Needs no torch.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import math
import mmap
import os
import re
import shlex
import shutil
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from io import FileIO
from pathlib import Path
from typing import Annotated, Any

import msgspec

from paceline.core.checkpoint.safetensors import (
    InvalidFileError,
    RawTensor,
    StreamedFileContent,
    decode_json,
    encode_to_buffers,
    parse_tensors,
    release_mapped_pages,
)
from paceline.errors import ConfigError, HostError

EMBEDDING_FILE_PREFIX = "rows"  # prefix of the checkpoint files that hold embedding rows (embedding_manifest.py)
# This file exists beside the checkpoints if they have results that the script has not saved.
_KEEP_MARKER_FILE = "needed"
# Only checkpoints with embedding rows have format 2, so that older versions still read all others.
_FORMAT_VERSION, _FORMAT_VERSION_WITH_ROWS = 1, 2
_MANIFEST_FILE = "manifest.json"
_WRITING_PREFIX, _DELETING_PREFIX = ".new-", ".old-"
_DIRECTORY_PATTERN = re.compile(r"step-([0-9]{8,})(?:-([0-9]+))?")
_FILE_NAME_PATTERN = re.compile(r"[A-Za-z0-9._-]+\.(?:safetensors|json)")
_MAX_FILE_NAME_LEN = 128
_MAX_MANIFEST_BYTES = 100_000_000
_CHUNK_BYTES = 1 << 22
_DISK_FULL_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
# NFS renames a deleted file to .nfsXXXX while a process has it open. That file and its directory cannot be deleted.
_IN_USE_ERRNOS = {errno.EBUSY, errno.ENOTEMPTY}


@dataclass(frozen=True)
class LoadedCheckpoint:
    """A checkpoint that was loaded without errors. ``map_embedding_files`` opens its embedding rows.

    The tensors are read-only views of memory-mapped files, and stay valid even if the checkpoint is deleted.
    ``warnings``: a sentence for each newer checkpoint that is damaged.
    """

    path: Path
    step: int
    time: str
    tensors: dict[str, dict[str, RawTensor]]
    json_documents: dict[str, Any]
    warnings: list[str]


class MappedCheckpointFile:
    """A safetensors file of a checkpoint, whose SHA-256 is not checked yet. ``tensors``: views of its mapping."""

    def __init__(self, path: Path, data: memoryview, sha256: str) -> None:
        self.tensors = parse_tensors(path.name, data)
        self._path, self._data, self._sha256, self._is_verified = path, data, sha256, False

    def verify(self) -> None:
        """Reads the whole file, unless it has been verified before. Raises ConfigError if it is damaged."""
        if self._is_verified:
            return
        digest = hashlib.sha256()
        for start in range(0, len(self._data), _CHUNK_BYTES):
            digest.update(self._data[start : start + _CHUNK_BYTES])
            release_mapped_pages(self._data)
        if digest.hexdigest() != self._sha256:
            raise _unusable_error(self._path.parent, _changed_file_error(self._path.name), "use an earlier checkpoint")
        self._is_verified = True


class CheckpointCleanupError(HostError):
    """A checkpoint was saved, but older ones could not be deleted."""


class CheckpointStore:
    """The checkpoints in ``run_directory``. Only the ``keep`` latest stay. Only one process at a time may write."""

    def __init__(self, run_directory: Path, keep: int = 2) -> None:
        assert keep >= 1
        self.directory = run_directory / "checkpoints"
        # Temporary directory for a checkpoint that another host sends; cleaned up like a half-written checkpoint.
        self.incoming_directory = self.directory / f"{_WRITING_PREFIX}copy"
        self._max_checkpoints = keep
        self._last_written_path: Path | None = None  # the last checkpoint that this object has written
        # Each file of that checkpoint: its entry in the manifest, and the time of its last modification.
        self._last_written_files = dict[str, tuple[_ManifestEntry, int]]()

    def write(
        self,
        step: int,
        tensors: Mapping[str, Mapping[str, RawTensor]],
        documents: Mapping[str, Any],
        *,
        is_optional: bool = False,
        streamed: Mapping[str, StreamedFileContent] | None = None,
        reused: Collection[str] = (),
    ) -> Path:
        """Writes a checkpoint and returns its directory. Blocks until it is on disk; the tensors must not change
        meanwhile.

        ``tensors`` and ``documents`` map file names, without suffix, to contents. A document is a value that msgspec
        can encode (NaN becomes null), or JSON as ``bytes``. ``streamed``: further files, by name with suffix.
        ``reused``: those of ``reusable_files()`` that this checkpoint has too.
        ``is_optional``: raises HostError if the checkpoint would take more than half of the free space.

        Afterwards deletes all but the ``keep`` latest checkpoints, and those of this or a later step that were written
        before the run was resumed. Raises HostError if files cannot be written or deleted, ConfigError for invalid
        names or values.
        """
        files = {**_encode_files(tensors, documents), **(streamed or {})}
        try:
            new = self._write_atomically(step, files, reused, is_optional=is_optional)
        except OSError as error:
            raise self._make_write_error(step, _total_size_bytes(files), error, is_optional=is_optional) from None
        try:
            self._delete_superseded(new)
        except OSError as error:
            raise CheckpointCleanupError(
                f"the checkpoint {new} was saved, but older ones could not be deleted: {_error_text(error)}",
                fix=f"check the permissions: ls -la {shlex.quote(str(self.directory))}",
            ) from None
        return new

    def reusable_files(self) -> set[str]:
        """Returns the names of the last written checkpoint's files that still have their size and modification time."""
        names = set()
        for name, (entry, modified_ns) in self._last_written_files.items():
            assert self._last_written_path is not None
            with contextlib.suppress(OSError):
                status = (self._last_written_path / name).lstat()
                if (status.st_size, status.st_mtime_ns) == (entry.size_bytes, modified_ns):
                    names.add(name)
        return names

    def delete_all_but_last(self) -> None:
        """Deletes all checkpoints but the last one, if this object has written one. Ignores errors."""
        if self._last_written_path is not None:
            with contextlib.suppress(OSError, HostError):
                self._delete([path for path in self.list_checkpoint_paths() if path != self._last_written_path])

    def protect_from_cleanup(self) -> None:
        """Makes ``delete_all_unless_protected`` keep the checkpoints, in any process. Ignores errors."""
        with contextlib.suppress(OSError):
            (self.directory / _KEEP_MARKER_FILE).touch()

    def delete_all_unless_protected(self) -> None:
        if not (self.directory / _KEEP_MARKER_FILE).exists():
            self.clear()

    def clear(self) -> None:
        """Deletes all checkpoints. Ignores errors."""
        with contextlib.suppress(OSError, HostError):
            self._delete(self.list_checkpoint_paths())
            self.directory.rmdir()

    def add_received_checkpoint(self, directory: Path, step: int | None = None) -> None:
        """Moves ``directory``, a checkpoint from another host, to this run's checkpoints. Deletes others as ``write``
        does. ``step``: None if the directory's name has it.

        The caller must have verified it with ``load`` and synced its files to disk. Raises OSError, HostError.
        """
        step = step_from_checkpoint_path(directory) if step is None else step
        self.directory.mkdir(exist_ok=True)
        new = self.directory / _new_directory_name(step, self.list_checkpoint_paths())
        fsync_path(directory)
        os.rename(directory, new)
        fsync_path(self.directory.parent)
        self._delete_superseded(new)

    def list_checkpoint_paths(self) -> list[Path]:
        """Returns the directories of all checkpoints, oldest first, damaged ones included. Raises HostError."""
        try:
            paths = [self.directory / name for name in os.listdir(self.directory) if _DIRECTORY_PATTERN.fullmatch(name)]
        except FileNotFoundError:
            return []
        except OSError as error:
            raise HostError(f"cannot read the checkpoints in {self.directory}: {_error_text(error)}") from None
        return sorted(paths, key=_parse_step_and_attempt)

    def load(
        self, path: Path | None = None, *, with_embeddings: bool = True, verified: Collection[tuple[str, str]] = ()
    ) -> LoadedCheckpoint:
        """Loads the checkpoint at ``path``, or the latest checkpoint that is not damaged, and verifies its hashes.

        Verifies the files with embedding rows only if ``with_embeddings``, and not those whose name and SHA-256 are in
        ``verified``. Raises ConfigError if there is no checkpoint, or if the one at ``path`` is damaged.
        """
        if path is not None:
            try:
                return _read_checkpoint(path, [], with_embeddings, verified)
            except InvalidFileError as reason:
                fix = "name the run instead of the checkpoint: its newest intact checkpoint is used"
                raise _unusable_error(path, reason, fix) from None
        warnings: list[str] = []
        for latest in reversed(self.list_checkpoint_paths()):
            try:
                return _read_checkpoint(latest, warnings, with_embeddings, verified)
            except InvalidFileError as reason:
                warnings.append(f"{latest.name} cannot be used: {reason}")
        if not warnings:
            raise ConfigError(
                f"there is no checkpoint in {self.directory}",
                fix="see other runs: paceline runs list",
            )
        raise ConfigError(
            f"there is no intact checkpoint in {self.directory}",
            why="; ".join(warnings),
            fix="restore a checkpoint from a backup, or start a new run",
        )

    def load_documents(self) -> LoadedCheckpoint:
        """Like ``load``, but returns no tensors. So it keeps no file mapped, whose disk space would stay in use."""
        return replace(self.load(), tensors={})

    def _write_atomically(
        self, step: int, files: Mapping[str, StreamedFileContent], reused: Collection[str], *, is_optional: bool
    ) -> Path:
        """Writes a checkpoint and returns its directory. Keeps all older checkpoints. Raises OSError."""
        if not self.directory.exists():
            self.directory.mkdir()
            fsync_path(self.directory.parent)
        with contextlib.suppress(OSError):  # the cleanup after writing tries again, and reports the error
            self._remove_partial_directories()
        # Check the free space first: the run's log files are on the same disk, which must not become full.
        existing, size_bytes, free_bytes = self.list_checkpoint_paths(), _total_size_bytes(files), self._free_bytes()
        # Estimated size of the old checkpoints that are deleted once this one is written.
        retired_bytes = size_bytes * max(len(existing) + 1 - self._max_checkpoints, 0)
        if size_bytes > free_bytes or (is_optional and 2 * size_bytes > free_bytes + retired_bytes):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        name = _new_directory_name(step, existing)
        new, temporary = self.directory / name, self.directory / (_WRITING_PREFIX + name)
        try:
            temporary.mkdir()
            written = {name: self._reuse_file(temporary / name) for name in reused}
            written |= {name: _write_file(temporary / name, file.chunks) for name, file in files.items()}
            modified_ns = {name: (temporary / name).stat().st_mtime_ns for name in written}
            version = _FORMAT_VERSION_WITH_ROWS if any(map(_has_embedding_rows, written)) else _FORMAT_VERSION
            time = datetime.now().astimezone().isoformat(timespec="seconds")
            _write_file(temporary / _MANIFEST_FILE, [_encode_manifest(_Manifest(version, step, time, written))])
            fsync_path(temporary)
            os.rename(temporary, new)
        finally:
            shutil.rmtree(temporary, ignore_errors=True)  # exists only if writing has failed
        fsync_path(self.directory)
        self._last_written_path = new
        self._last_written_files = {name: (entry, modified_ns[name]) for name, entry in written.items()}
        return new

    def _reuse_file(self, target: Path) -> _ManifestEntry:
        assert self._last_written_path is not None
        link_or_copy(self._last_written_path / target.name, target)
        return self._last_written_files[target.name][0]

    def _delete_superseded(self, new: Path) -> None:
        """Deletes old checkpoints, and those that ``new`` replaces because the run was resumed. Raises OSError."""
        existing = self.list_checkpoint_paths()
        earlier = [path for path in existing if _parse_step_and_attempt(path)[0] < _parse_step_and_attempt(new)[0]]
        retained = {new, *earlier[max(len(earlier) - (self._max_checkpoints - 1), 0) :]}
        self._delete([path for path in existing if path not in retained])

    def _delete(self, paths: Iterable[Path]) -> None:
        """Deletes these checkpoints. If one cannot be deleted, deletes the others, and raises OSError."""
        try:
            _try_each_path(paths, lambda path: os.rename(path, self.directory / (_DELETING_PREFIX + path.name)))
        finally:
            fsync_path(self.directory)  # the new names must be on disk before any file is deleted
            self._remove_partial_directories()

    def _remove_partial_directories(self) -> None:
        """Deletes directories that are half written or half deleted, as far as that is possible. Raises OSError."""
        leftovers = [
            self.directory / name
            for name in os.listdir(self.directory)
            if name.startswith((_WRITING_PREFIX, _DELETING_PREFIX))
        ]
        _try_each_path(leftovers, _remove_unless_in_use)

    def _free_bytes(self) -> float:
        disk = os.statvfs(self.directory)
        return disk.f_bavail * disk.f_frsize if disk.f_blocks else math.inf  # 0 blocks: unknown free space

    def _make_write_error(self, step: int, needed_bytes: int, error: OSError, *, is_optional: bool) -> HostError:
        what = f"the checkpoint of step {step} could not be written to {self.directory}: {_error_text(error)}"
        why, fix = "earlier checkpoints are unchanged", "choose another directory with --run-dir"
        if error.errno in _DISK_FULL_ERRNOS:
            with contextlib.suppress(OSError):
                what += f"; it needs {_format_mb(needed_bytes)}, and {_format_mb(self._free_bytes())} are free"
            fix = (
                "free some space, keep fewer checkpoints (--keep-checkpoints 1), or choose another directory with "
                "--run-dir"
            )
            if is_optional:
                why = "automatic checkpoints leave half of the free space to other files; earlier ones are unchanged"
        return HostError(what, why=why, fix=fix)


class _ManifestEntry(msgspec.Struct, frozen=True):
    size_bytes: Annotated[int, msgspec.Meta(ge=0)]
    sha256: str


class _Manifest(msgspec.Struct, frozen=True):
    """The content of manifest.json without its last field, the SHA-256 of all text before that field."""

    format: int
    step: Annotated[int, msgspec.Meta(ge=0)]
    time: str
    files: dict[str, _ManifestEntry]


def _encode_files(
    tensors: Mapping[str, Mapping[str, RawTensor]], documents: Mapping[str, Any]
) -> dict[str, StreamedFileContent]:
    """Returns each file's name and content. Raises ConfigError for a name or value that cannot be stored."""
    files = {f"{stem}.safetensors": encode_to_buffers(f"{stem}.safetensors", group) for stem, group in tensors.items()}
    files |= {f"{stem}.json": [_encode_json_document(f"{stem}.json", value)] for stem, value in documents.items()}
    for name in files:
        if not _is_valid_file_name(name):
            raise ConfigError(
                f"a checkpoint cannot have a file named {name!r}",
                fix="use 1 to 128 letters, digits, hyphens, underscores and single dots; not manifest.json",
            )
    return {name: StreamedFileContent(sum(map(len, buffers)), buffers) for name, buffers in files.items()}


def _try_each_path(paths: Iterable[Path], call: Callable[[Path], None]) -> None:
    """Calls ``call`` with each path, even if some calls raise OSError. Then raises the last such error."""
    last_error: OSError | None = None
    for path in paths:
        try:
            call(path)
        except OSError as error:
            last_error = error
    if last_error is not None:
        raise last_error


def _remove_unless_in_use(path: Path) -> None:
    try:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    except OSError as error:
        if error.errno not in _IN_USE_ERRNOS:  # else the next checkpoint tries again
            raise


def _encode_json_document(file: str, value: Any) -> memoryview:
    try:
        text = value if isinstance(value, bytes) else msgspec.json.encode(value)
        msgspec.json.decode(text)  # raises an error for JSON that could not be read again
    except (TypeError, ValueError, RecursionError) as error:
        raise ConfigError(
            f"{file} cannot be written as JSON: {error}", fix="use only numbers, text, lists and dicts"
        ) from None
    return memoryview(text)


def _encode_manifest(manifest: _Manifest) -> memoryview:
    """Returns the text of manifest.json, with its own SHA-256 as the last field."""
    body = msgspec.json.format(msgspec.json.encode(manifest), indent=2).removesuffix(b"\n}")
    return memoryview(body + _encode_checksum_field(body))


def _encode_checksum_field(body: bytes) -> bytes:
    return b',\n  "sha256": "%s"\n}\n' % hashlib.sha256(body).hexdigest().encode()


def _write_file(path: Path, buffers: Iterable[memoryview]) -> _ManifestEntry:
    """Writes a new file, and returns when the file is on disk. Raises OSError."""
    digest, size_bytes = hashlib.sha256(), 0
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
    try:
        for buffer in buffers:
            for start in range(0, len(buffer), _CHUNK_BYTES):
                chunk = buffer[start : start + _CHUNK_BYTES]
                digest.update(chunk)
                size_bytes += len(chunk)
                while chunk:
                    chunk = chunk[os.write(descriptor, chunk) :]
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    return _ManifestEntry(size_bytes, digest.hexdigest())


def link_or_copy(source: Path, target: Path) -> None:
    """Makes ``target`` a hard link to ``source``, or a copy on disk if the file system has no links. Raises OSError."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)
        fsync_path(target)


def fsync_path(path: Path) -> None:
    """Calls ``fsync`` on a directory or a file. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some file systems cannot sync directories
            raise
    finally:
        os.close(descriptor)


def map_embedding_files(path: Path) -> dict[str, MappedCheckpointFile]:
    """Maps the files with embedding rows of the checkpoint at ``path``, by name without suffix. Reads no row.

    The files stay readable if the checkpoint is deleted. Raises ConfigError.
    """
    files = {}
    try:
        with _open_checkpoint(path) as (directory, manifest):
            for name, file in manifest.files.items():
                if _has_embedding_rows(name):
                    with _open_file(directory, name, file) as descriptor:
                        data = _map(descriptor, file.size_bytes)
                    files[name.rpartition(".")[0]] = MappedCheckpointFile(path / name, data, file.sha256)
    except InvalidFileError as reason:
        raise _unusable_error(path, reason, "use an earlier checkpoint") from None
    return files


def embedding_file_hashes(path: Path) -> dict[str, str]:
    """Returns the SHA-256 that the manifest of the checkpoint at ``path`` has for each file with embedding rows.
    Returns nothing if the manifest cannot be read."""
    with contextlib.suppress(InvalidFileError), _open_checkpoint(path) as (_, manifest):
        return {name: file.sha256 for name, file in manifest.files.items() if _has_embedding_rows(name)}
    return {}


def is_checkpoint_directory(path: Path) -> bool:
    return os.path.lexists(path / _MANIFEST_FILE)


def _has_embedding_rows(name: str) -> bool:
    return name.startswith(f"{EMBEDDING_FILE_PREFIX}-")


def _read_checkpoint(
    path: Path, warnings: list[str], with_embeddings: bool, verified: Collection[tuple[str, str]]
) -> LoadedCheckpoint:
    """Reads the checkpoint in this directory and compares its files with their SHA-256. Raises InvalidFileError."""
    tensors: dict[str, dict[str, RawTensor]] = {}
    documents: dict[str, Any] = {}
    with _open_checkpoint(path) as (directory, manifest):
        for name, file in manifest.files.items():
            stem, _, kind = name.rpartition(".")
            if _has_embedding_rows(name):
                if with_embeddings:
                    with _open_file(directory, name, file) as descriptor:
                        if (name, file.sha256) not in verified:
                            _verify_file(descriptor, name, file)
                continue
            with _open_file(directory, name, file) as descriptor:
                # Reads the whole file before mapping it: an unreadable disk block then raises an error, not SIGBUS.
                _verify_file(descriptor, name, file)
                data = _map(descriptor, file.size_bytes)
            if kind == "json":
                documents[stem] = decode_json(name, msgspec.json.Decoder(), data)
            else:
                tensors[stem] = parse_tensors(name, data)
    return LoadedCheckpoint(path, manifest.step, manifest.time, tensors, documents, warnings)


@contextlib.contextmanager
def _open_checkpoint(path: Path) -> Iterator[tuple[int, _Manifest]]:
    """Yields the descriptor of a checkpoint's directory, and its manifest. Raises InvalidFileError."""
    with _open_checked(path.name or str(path), path, stat.S_ISDIR) as (directory, _):
        with _open_checked(_MANIFEST_FILE, _MANIFEST_FILE, stat.S_ISREG, directory) as (descriptor, size_bytes):
            if size_bytes > _MAX_MANIFEST_BYTES:
                raise InvalidFileError(f"{_MANIFEST_FILE} has {size_bytes} bytes")
            manifest = _decode_manifest(FileIO(descriptor, closefd=False).read())
        match = _DIRECTORY_PATTERN.fullmatch(path.name)
        if match and int(match[1]) != manifest.step:
            raise InvalidFileError(f"{_MANIFEST_FILE} belongs to the checkpoint of step {manifest.step}")
        for name in manifest.files:
            if not _is_valid_file_name(name):
                raise InvalidFileError(f"{_MANIFEST_FILE} names a file {name!r}")
        yield directory, manifest


def _decode_manifest(text: bytes) -> _Manifest:
    body, _, _ = text.rpartition(b",")
    if text != body + _encode_checksum_field(body):
        raise InvalidFileError(f"{_MANIFEST_FILE} is damaged or was changed")
    version = decode_json(_MANIFEST_FILE, msgspec.json.Decoder(dict[str, Any]), text).get("format")
    if version not in (_FORMAT_VERSION, _FORMAT_VERSION_WITH_ROWS):
        raise InvalidFileError(
            f"{_MANIFEST_FILE} has format {version}; this version of paceline reads formats up to "
            f"{_FORMAT_VERSION_WITH_ROWS}"
        )
    manifest: _Manifest = decode_json(_MANIFEST_FILE, msgspec.json.Decoder(_Manifest), text)
    return manifest


@contextlib.contextmanager
def _open_file(directory: int, name: str, file: _ManifestEntry) -> Iterator[int]:
    """Yields a file's descriptor. Raises InvalidFileError if its size differs from the manifest."""
    with _open_checked(name, name, stat.S_ISREG, directory) as (descriptor, size_bytes):
        if size_bytes != file.size_bytes:
            raise InvalidFileError(f"{name} has {size_bytes} bytes instead of {file.size_bytes}")
        yield descriptor


def _verify_file(descriptor: int, name: str, file: _ManifestEntry) -> None:
    with FileIO(descriptor, closefd=False) as source:
        if hashlib.file_digest(source, "sha256").hexdigest() != file.sha256:
            raise _changed_file_error(name)


def _map(descriptor: int, size_bytes: int) -> memoryview:
    return memoryview(mmap.mmap(descriptor, size_bytes, access=mmap.ACCESS_READ) if size_bytes else b"")


def _changed_file_error(name: str) -> InvalidFileError:
    return InvalidFileError(f"{name} is damaged or was changed: its SHA-256 differs")


def _unusable_error(path: Path, reason: InvalidFileError, fix: str) -> ConfigError:
    why = "a checkpoint is loaded only if all its files are complete and unchanged"
    return ConfigError(f"the checkpoint {path} cannot be used: {reason}", why=why, fix=fix)


@contextlib.contextmanager
def _open_checked(
    name: str, path: str | Path, has_expected_type: Any, directory: int | None = None
) -> Iterator[tuple[int, int]]:
    """Opens a file or directory, and yields its descriptor and size. Raises InvalidFileError for a symbolic link, or if
    the check ``has_expected_type``, such as ``stat.S_ISREG``, fails. Does not block on a named pipe.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=directory)
        try:
            status = os.fstat(descriptor)
            if not has_expected_type(status.st_mode):
                raise InvalidFileError(
                    f"{name} is not a {'directory' if has_expected_type is stat.S_ISDIR else 'file'}"
                )
            yield descriptor, status.st_size
        finally:
            os.close(descriptor)
    except FileNotFoundError:
        raise InvalidFileError(f"{name} is missing") from None
    except OSError as error:
        reason = "is a symbolic link" if error.errno == errno.ELOOP else f"cannot be read: {_error_text(error)}"
        raise InvalidFileError(f"{name} {reason}") from None


def _is_valid_file_name(name: str) -> bool:
    fits = _FILE_NAME_PATTERN.fullmatch(name) is not None and len(name) <= _MAX_FILE_NAME_LEN
    return fits and ".." not in name and name != _MANIFEST_FILE


def step_from_checkpoint_path(path: Path) -> int:
    return _parse_step_and_attempt(path)[0]


def _new_directory_name(step: int, existing: Iterable[Path]) -> str:
    attempts = [attempt for existing_step, attempt in map(_parse_step_and_attempt, existing) if existing_step == step]
    return f"step-{step:08d}" + (f"-{max(attempts) + 1}" if attempts else "")


def _parse_step_and_attempt(path: Path) -> tuple[int, int]:
    """Returns (step, how often the run has reached this step), for sorting directories of checkpoints."""
    match = _DIRECTORY_PATTERN.fullmatch(path.name)
    assert match is not None
    return int(match[1]), int(match[2] or 1)


def _total_size_bytes(files: Mapping[str, StreamedFileContent]) -> int:
    return sum(file.size_bytes for file in files.values())


def _error_text(error: OSError) -> str:
    return error.strerror or str(error)


def _format_mb(size_bytes: float) -> str:
    return f"{size_bytes / 1e6:,.1f} MB"
