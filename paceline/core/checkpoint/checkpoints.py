"""Writes and reads the checkpoints of one run. A checkpoint's folder is complete or absent. Reading checks every byte.

    RUN/checkpoints/step-00000812/   one checkpoint; if the run reaches step 812 again, step-00000812-2
        model.safetensors            tensors; the caller chooses the file's name
        state.json                   other values; the caller chooses the file's name
        manifest.json                written last: step, time, size and SHA-256 of every file, and its own SHA-256
    RUN/checkpoints/.new-..., .old-...   checkpoints that are being written, being deleted, or left by a killed process

A folder gets its name when all its files are on disk, and loses the name before any file is deleted. No file is
overwritten. So a process may be killed, or the machine lose power, at any moment. Needs no torch.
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
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from io import FileIO
from pathlib import Path
from typing import Annotated, Any

import msgspec

from paceline.core.checkpoint.safetensors import InvalidFileError, StreamedFile, Tensor, decode, parse, to_pieces
from paceline.errors import ConfigError, HostError

ROWS = "rows"  # prefix of the checkpoint files that hold embedding rows (embedding_manifest.py)
_NEEDED = "needed"  # this file exists beside the checkpoints if they have results that the script has not saved
_FORMAT = 1
_MANIFEST = "manifest.json"
_NEW, _OLD = ".new-", ".old-"
_DIRECTORY = re.compile(r"step-([0-9]{8,})(?:-([0-9]+))?")
_FILE = re.compile(r"[A-Za-z0-9._-]+\.(?:safetensors|json)")
_NAME_CHARACTERS = 128
_MANIFEST_BYTES = 100_000_000
_CHUNK_BYTES = 1 << 22
_FULL = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
# NFS renames a deleted file to .nfsXXXX while a process has it open. That file and its folder cannot be deleted.
_IN_USE = {errno.EBUSY, errno.ENOTEMPTY}


@dataclass(frozen=True)
class LoadedCheckpoint:
    """A checkpoint that was loaded without errors.

    The tensors are read-only views of memory-mapped files, and stay valid even if the checkpoint is deleted.
    ``warnings``: a sentence for each newer checkpoint that is damaged.
    """

    path: Path
    step: int
    time: str
    tensors: dict[str, dict[str, Tensor]]
    documents: dict[str, Any]
    warnings: list[str]


class NotDeleted(HostError):
    """A checkpoint was saved, but older ones could not be deleted."""


class Checkpoints:
    """The checkpoints in ``run_directory``. Only the ``keep`` newest stay. Only one process at a time may write."""

    def __init__(self, run_directory: Path, keep: int = 2) -> None:
        assert keep >= 1
        self.directory = run_directory / "checkpoints"
        # Temporary folder for a checkpoint that another machine sends; cleaned up like a half-written checkpoint.
        self.arriving = self.directory / f"{_NEW}copy"
        self._keep = keep
        self._last: Path | None = None  # the last checkpoint that this object has written

    def write(
        self,
        step: int,
        tensors: Mapping[str, Mapping[str, Tensor]],
        documents: Mapping[str, Any],
        *,
        is_optional: bool = False,
        streamed: Mapping[str, StreamedFile] | None = None,
    ) -> Path:
        """Writes a checkpoint and returns its folder. Blocks until it is on disk; the tensors must not change
        meanwhile.

        ``tensors`` and ``documents`` map file names, without suffix, to contents. A document is a value that msgspec
        can encode (NaN becomes null), or JSON as ``bytes``. ``streamed``: further files, by name with suffix.
        ``is_optional``: raises HostError if the checkpoint would take more than half of the free space.

        Afterwards deletes all but the ``keep`` newest checkpoints, and those of this or a later step that were written
        before the run was resumed. Raises HostError if files cannot be written or deleted, ConfigError for invalid
        names or values.
        """
        files = {**_files(tensors, documents), **(streamed or {})}
        try:
            new = self._last = self._write(step, files, is_optional=is_optional)
        except OSError as error:
            raise self._unwritten(step, _size_bytes(files), error, is_optional=is_optional) from None
        try:
            self._retire(new)
        except OSError as error:
            raise NotDeleted(
                f"the checkpoint {new} was saved, but older ones could not be deleted: {_words(error)}",
                fix=f"check the permissions: ls -la {shlex.quote(str(self.directory))}",
            ) from None
        return new

    def adopt(self, directory: Path, step: int, beside: Iterable[str]) -> None:
        """Makes ``directory``, a checkpoint copied from another machine, this run's only checkpoint. ``beside``: names
        of files in ``directory`` that are moved to the run's directory first. Raises ConfigError, and changes nothing,
        if the copy is damaged. Raises OSError if files cannot be moved.
        """
        if self.load(directory).step != step:
            raise ConfigError(f"the copy of the checkpoint of step {step} is of another step")
        for path in (*directory.iterdir(), directory):
            _sync(path)
        for name in beside:
            if (directory / name).exists():
                os.rename(directory / name, self.directory.parent / name)
            else:
                (self.directory.parent / name).unlink(missing_ok=True)
        self.directory.mkdir(exist_ok=True)
        present = self.paths()
        os.rename(directory, self.directory / _name(step, present))
        self._delete(present)

    def trim(self) -> None:
        """Deletes all checkpoints but the last one, if this object has written one. Ignores errors."""
        if self._last is not None:
            with contextlib.suppress(OSError, HostError):
                self._delete([path for path in self.paths() if path != self._last])

    def mark_needed(self) -> None:
        """Makes ``clear_unless_needed`` keep the checkpoints, in any process. Ignores errors."""
        with contextlib.suppress(OSError):
            (self.directory / _NEEDED).touch()

    def clear_unless_needed(self) -> None:
        if not (self.directory / _NEEDED).exists():
            self.clear()

    def clear(self) -> None:
        """Deletes all checkpoints. Ignores errors."""
        with contextlib.suppress(OSError, HostError):
            self._delete(self.paths())
            self.directory.rmdir()

    def add(self, directory: Path) -> None:
        """Adds a checkpoint received from another machine to this run's checkpoints, and deletes old ones.

        The caller must have verified it with ``load`` and synced its files to disk. Raises OSError.
        """
        new = self.directory / directory.name
        _sync(directory)
        if new.exists():
            shutil.rmtree(self.directory / (_OLD + new.name), ignore_errors=True)
            os.rename(new, self.directory / (_OLD + new.name))
        os.rename(directory, new)
        _sync(self.directory.parent)
        self._retire(new)

    def paths(self) -> list[Path]:
        """Returns the folders of all checkpoints, oldest first, damaged ones included. Raises HostError."""
        try:
            found = [self.directory / name for name in os.listdir(self.directory) if _DIRECTORY.fullmatch(name)]
        except FileNotFoundError:
            return []
        except OSError as error:
            raise HostError(f"cannot read the checkpoints in {self.directory}: {_words(error)}") from None
        return sorted(found, key=_place)

    def load(self, path: Path | None = None, *, with_rows: bool = True) -> LoadedCheckpoint:
        """Loads the checkpoint at ``path``, or the newest checkpoint that is not damaged, and verifies its hashes.

        Skips the files with embedding rows unless ``with_rows``. Raises ConfigError if there is no checkpoint, or if
        the one at ``path`` is damaged.
        """
        if path is not None:
            try:
                return _read(path, [], with_rows)
            except InvalidFileError as reason:
                raise ConfigError(
                    f"the checkpoint {path} cannot be used: {reason}",
                    why="a checkpoint is loaded only if all its files are complete and unchanged",
                    fix="name the run instead of the checkpoint: its newest intact checkpoint is used",
                ) from None
        warnings: list[str] = []
        for newest in reversed(self.paths()):
            try:
                return _read(newest, warnings, with_rows)
            except InvalidFileError as reason:
                warnings.append(f"{newest.name} cannot be used: {reason}")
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

    def _write(self, step: int, files: Mapping[str, StreamedFile], *, is_optional: bool) -> Path:
        """Writes a checkpoint and returns its folder. Keeps all older checkpoints. Raises OSError."""
        if not self.directory.exists():
            self.directory.mkdir()
            _sync(self.directory.parent)
        with contextlib.suppress(OSError):  # the cleanup after writing tries again, and reports the error
            self._sweep()
        # Check the free space first: the run's log files are on the same disk, which must not become full.
        present, size_bytes, free_bytes = self.paths(), _size_bytes(files), self._free_bytes()
        # Estimated size of the old checkpoints that are deleted once this one is written.
        retired_bytes = size_bytes * max(len(present) + 1 - self._keep, 0)
        if size_bytes > free_bytes or (is_optional and 2 * size_bytes > free_bytes + retired_bytes):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        name = _name(step, present)
        new, temporary = self.directory / name, self.directory / (_NEW + name)
        try:
            temporary.mkdir()
            written = {name: _write_file(temporary / name, file.pieces) for name, file in files.items()}
            time = datetime.now().astimezone().isoformat(timespec="seconds")
            _write_file(temporary / _MANIFEST, [_seal(_Manifest(_FORMAT, step, time, written))])
            _sync(temporary)
            os.rename(temporary, new)
        finally:
            shutil.rmtree(temporary, ignore_errors=True)  # exists only if writing has failed
        _sync(self.directory)
        return new

    def _retire(self, new: Path) -> None:
        """Deletes old checkpoints, and those that ``new`` replaces because the run was resumed. Raises OSError."""
        present = self.paths()
        earlier = [path for path in present if _place(path)[0] < _place(new)[0]]
        kept = {new, *earlier[max(len(earlier) - (self._keep - 1), 0) :]}
        self._delete([path for path in present if path not in kept])

    def _delete(self, paths: Iterable[Path]) -> None:
        """Deletes these checkpoints. If one cannot be deleted, deletes the others, and raises OSError."""
        try:
            _for_each(paths, lambda path: os.rename(path, self.directory / (_OLD + path.name)))
        finally:
            _sync(self.directory)  # the new folder names must be on disk before any file is deleted
            self._sweep()

    def _sweep(self) -> None:
        """Deletes folders that are half written or half deleted, as far as that is possible. Raises OSError."""
        left = [self.directory / name for name in os.listdir(self.directory) if name.startswith((_NEW, _OLD))]
        _for_each(left, _remove_unless_in_use)

    def _free_bytes(self) -> float:
        disk = os.statvfs(self.directory)
        return disk.f_bavail * disk.f_frsize if disk.f_blocks else math.inf  # 0 blocks: unknown free space

    def _unwritten(self, step: int, needed_bytes: int, error: OSError, *, is_optional: bool) -> HostError:
        what = f"the checkpoint of step {step} could not be written to {self.directory}: {_words(error)}"
        why, fix = "earlier checkpoints are unchanged", "choose another folder with --run-dir"
        if error.errno in _FULL:
            with contextlib.suppress(OSError):
                what += f"; it needs {_mb(needed_bytes)}, and {_mb(self._free_bytes())} are free"
            fix = (
                "free some space, keep fewer checkpoints (--keep-checkpoints 1), or choose another folder with "
                "--run-dir"
            )
            if is_optional:
                why = "automatic checkpoints leave half of the free space to other files; earlier ones are unchanged"
        return HostError(what, why=why, fix=fix)


class _CheckpointFile(msgspec.Struct, frozen=True):
    size_bytes: Annotated[int, msgspec.Meta(ge=0)]
    sha256: str


class _Manifest(msgspec.Struct, frozen=True):
    """The content of manifest.json without its last field, the SHA-256 of all text before that field."""

    format: int
    step: Annotated[int, msgspec.Meta(ge=0)]
    time: str
    files: dict[str, _CheckpointFile]


def _files(tensors: Mapping[str, Mapping[str, Tensor]], documents: Mapping[str, Any]) -> dict[str, StreamedFile]:
    """Returns each file's name and content. Raises ConfigError for a name or value that cannot be stored."""
    files = {f"{stem}.safetensors": to_pieces(f"{stem}.safetensors", group) for stem, group in tensors.items()}
    files |= {f"{stem}.json": [_document(f"{stem}.json", value)] for stem, value in documents.items()}
    for name in files:
        if not _is_file_name(name):
            raise ConfigError(
                f"a checkpoint cannot have a file named {name!r}",
                fix="use 1 to 128 letters, digits, hyphens, underscores and single dots; not manifest.json",
            )
    return {name: StreamedFile(sum(map(len, pieces)), pieces) for name, pieces in files.items()}


def _for_each(paths: Iterable[Path], call: Callable[[Path], None]) -> None:
    """Calls ``call`` with each path, even if some calls raise OSError. Then raises the last such error."""
    last: OSError | None = None
    for path in paths:
        try:
            call(path)
        except OSError as error:
            last = error
    if last is not None:
        raise last


def _remove_unless_in_use(path: Path) -> None:
    try:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    except OSError as error:
        if error.errno not in _IN_USE:  # else the next checkpoint tries again
            raise


def _document(file: str, value: Any) -> memoryview:
    try:
        text = value if isinstance(value, bytes) else msgspec.json.encode(value)
        msgspec.json.decode(text)  # raises an error for JSON that could not be read again
    except (TypeError, ValueError, RecursionError) as error:
        raise ConfigError(
            f"{file} cannot be written as JSON: {error}", fix="use only numbers, text, lists and dicts"
        ) from None
    return memoryview(text)


def _seal(manifest: _Manifest) -> memoryview:
    """Returns the text of manifest.json, with its own SHA-256 as the last field."""
    body = msgspec.json.format(msgspec.json.encode(manifest), indent=2).removesuffix(b"\n}")
    return memoryview(body + _last_field(body))


def _last_field(body: bytes) -> bytes:
    return b',\n  "sha256": "%s"\n}\n' % hashlib.sha256(body).hexdigest().encode()


def _write_file(path: Path, pieces: Iterable[memoryview]) -> _CheckpointFile:
    """Writes a new file, and returns when the file is on disk. Raises OSError."""
    digest, size_bytes = hashlib.sha256(), 0
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
    try:
        for piece in pieces:
            for start in range(0, len(piece), _CHUNK_BYTES):
                chunk = piece[start : start + _CHUNK_BYTES]
                digest.update(chunk)
                size_bytes += len(chunk)
                while chunk:
                    chunk = chunk[os.write(descriptor, chunk) :]
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    return _CheckpointFile(size_bytes, digest.hexdigest())


def _sync(path: Path) -> None:
    """Calls ``fsync`` on a folder or a file. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some file systems cannot sync folders
            raise
    finally:
        os.close(descriptor)


def _read(path: Path, warnings: list[str], with_rows: bool) -> LoadedCheckpoint:
    """Reads the checkpoint in this folder and compares all files with their SHA-256. Raises Unusable."""
    with _opened(path.name or str(path), path, stat.S_ISDIR) as (directory, _):
        with _opened(_MANIFEST, _MANIFEST, stat.S_ISREG, directory) as (descriptor, size_bytes):
            if size_bytes > _MANIFEST_BYTES:
                raise InvalidFileError(f"{_MANIFEST} has {size_bytes} bytes")
            manifest = _unseal(FileIO(descriptor, closefd=False).read())
        named = _DIRECTORY.fullmatch(path.name)
        if named and int(named[1]) != manifest.step:
            raise InvalidFileError(f"{_MANIFEST} belongs to the checkpoint of step {manifest.step}")
        tensors: dict[str, dict[str, Tensor]] = {}
        documents: dict[str, Any] = {}
        for name, file in manifest.files.items():
            stem, _, kind = name.rpartition(".")
            if not _is_file_name(name):
                raise InvalidFileError(f"{_MANIFEST} names a file {name!r}")
            if name.startswith(f"{ROWS}-") and not with_rows:
                continue
            data = _read_file(directory, name, file)
            if kind == "json":
                documents[stem] = decode(name, msgspec.json.Decoder(), data)
            else:
                tensors[stem] = parse(name, data)
    return LoadedCheckpoint(path, manifest.step, manifest.time, tensors, documents, warnings)


def _unseal(text: bytes) -> _Manifest:
    body, _, _ = text.rpartition(b",")
    if text != body + _last_field(body):
        raise InvalidFileError(f"{_MANIFEST} is damaged or was changed")
    version = decode(_MANIFEST, msgspec.json.Decoder(dict[str, Any]), text).get("format")
    if version != _FORMAT:
        raise InvalidFileError(f"{_MANIFEST} has format {version}; this version of paceline reads format {_FORMAT}")
    manifest: _Manifest = decode(_MANIFEST, msgspec.json.Decoder(_Manifest), text)
    return manifest


def _read_file(directory: int, name: str, file: _CheckpointFile) -> memoryview:
    """Returns a file's content, memory-mapped. Raises Unusable if its size or SHA-256 differs from the manifest."""
    with _opened(name, name, stat.S_ISREG, directory) as (descriptor, size_bytes):
        if size_bytes != file.size_bytes:
            raise InvalidFileError(f"{name} has {size_bytes} bytes instead of {file.size_bytes}")
        # Read the whole file before mapping it: an unreadable disk block then raises an error instead of SIGBUS.
        with FileIO(descriptor, closefd=False) as source:
            digest = hashlib.file_digest(source, "sha256").hexdigest()
        if digest != file.sha256:
            raise InvalidFileError(f"{name} is damaged or was changed: its SHA-256 differs")
        return memoryview(mmap.mmap(descriptor, size_bytes, access=mmap.ACCESS_READ) if size_bytes else b"")


@contextlib.contextmanager
def _opened(name: str, path: str | Path, is_kind: Any, directory: int | None = None) -> Iterator[tuple[int, int]]:
    """Opens a file or folder, and yields its descriptor and size. Raises Unusable for a symbolic link, or if the check
    ``is_kind``, such as ``stat.S_ISREG``, fails. Does not block on a named pipe.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=directory)
        try:
            status = os.fstat(descriptor)
            if not is_kind(status.st_mode):
                raise InvalidFileError(f"{name} is not a {'folder' if is_kind is stat.S_ISDIR else 'file'}")
            yield descriptor, status.st_size
        finally:
            os.close(descriptor)
    except FileNotFoundError:
        raise InvalidFileError(f"{name} is missing") from None
    except OSError as error:
        words = "is a symbolic link" if error.errno == errno.ELOOP else f"cannot be read: {_words(error)}"
        raise InvalidFileError(f"{name} {words}") from None


def _is_file_name(name: str) -> bool:
    fits = _FILE.fullmatch(name) is not None and len(name) <= _NAME_CHARACTERS
    return fits and ".." not in name and name != _MANIFEST


def step_of(path: Path) -> int:
    """Returns the step of the checkpoint in this folder."""
    return _place(path)[0]


def _name(step: int, present: Iterable[Path]) -> str:
    """Returns the name of a new checkpoint's folder."""
    attempts = [attempt for at, attempt in map(_place, present) if at == step]
    return f"step-{step:08d}" + (f"-{max(attempts) + 1}" if attempts else "")


def _place(path: Path) -> tuple[int, int]:
    """Returns (step, how often the run has reached this step), for sorting folders of checkpoints."""
    named = _DIRECTORY.fullmatch(path.name)
    assert named is not None
    return int(named[1]), int(named[2] or 1)


def _size_bytes(files: Mapping[str, StreamedFile]) -> int:
    return sum(file.size_bytes for file in files.values())


def _words(error: OSError) -> str:
    return error.strerror or str(error)


def _mb(size_bytes: float) -> str:
    return f"{size_bytes / 1e6:,.1f} MB"
