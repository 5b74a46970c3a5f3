"""Reads and writes a directory of an object store through fsspec, in the layout of ``store_commits.py``."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from paceline.errors import ConfigError, HostError
from paceline.starters.copies.store_commits import BLOCK_NAME_PATTERN, MAX_COMMIT_BYTES, StoreCommit, StoredBlock
from paceline.store_address import hide_credentials

_PACKAGE_BY_PROTOCOL = {"s3": "s3fs", "s3a": "s3fs", "gs": "gcsfs", "gcs": "gcsfs", "az": "adlfs", "abfs": "adlfs"}


class StoreDirectory:
    """The directory at ``address``. All methods block, and raise HostError if the store or its driver fails."""

    def __init__(self, address: str) -> None:
        self.address = address

    def child(self, name: str) -> StoreDirectory:
        return StoreDirectory(f"{self.address.removesuffix('/')}/{name}")

    def list_sizes(self, subdirectory: str = "") -> dict[str, int]:
        """Returns name -> size for each entry; empty if the directory does not exist."""
        return self._request("list", subdirectory, _list_sizes)

    def list_blocks(self) -> list[str]:
        return [name for name in self.list_sizes("blocks") if re.match(BLOCK_NAME_PATTERN, name)]

    def list_commits(self) -> dict[int, int]:
        """Returns commit number -> size in bytes, including truncated commits."""
        sizes = self.list_sizes("commits")
        return {int(name[:8]): size for name, size in sizes.items() if re.fullmatch(r"[0-9]{8}\.json", name)}

    def read_newest_commit(self) -> tuple[StoreCommit | None, int]:
        """Returns the newest complete commit, and the highest commit number in use. On a file system, a commit may be
        truncated."""
        sizes = self.list_commits()
        for number in sorted(sizes, reverse=True):
            if 0 < sizes[number] <= MAX_COMMIT_BYTES:
                data = self._read(_commit_path(number), sizes[number])
                with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                    if (commit := msgspec.json.decode(data, type=StoreCommit)).number == number:
                        return commit, max(sizes)
        return None, max(sizes, default=0)

    def probe_conditional_write(self, name: str) -> str:
        """Writes the new object ``name`` to test for create-if-absent writes. Returns "" if the store supports them,
        else the reason."""
        try:
            self._request("write to", name, partial(_create, b"1"))
        except HostError as error:
            self._request("write to", name, partial(_write, b"1"))
            return error.what
        with suppress(HostError):  # the store should refuse this second write; the error differs between stores
            self._request("write to", name, partial(_create, b"2"))
        is_replaced = self._read(name, 1) != b"1"
        return f"{self.address} has ignored the condition, and replaced an object" if is_replaced else ""

    def create_commit(self, commit: StoreCommit, *, is_conditional: bool = True) -> bool:
        """Writes the commit. Returns False, and changes nothing, if its number is taken.

        Without ``is_conditional``, the check and the write are two requests. Another writer's commit that arrives
        between them is overwritten.
        """
        name = _commit_path(commit.number)
        data = msgspec.json.encode(commit)
        try:
            if is_conditional:
                if self._request("write to", name, partial(_create, data)):
                    return True
            elif commit.number not in self.list_commits():
                self._request("write to", name, partial(_write, data))
                return True
        except HostError:
            # Check what the store actually holds: the error for a refused write differs between stores, and a write may
            # have succeeded although its acknowledgement was lost.
            newest, last_number = self.read_newest_commit()
            if newest is None or newest.number < commit.number:
                if last_number == commit.number:  # the failed write has left a truncated commit
                    with suppress(HostError):
                        self.delete_object(name)
                raise
        # The existing commit may be this one: the driver may have retried a write that had already succeeded.
        return self.read_newest_commit()[0] == commit

    def read_block(self, block: StoredBlock) -> bytes:
        """Returns the content of a block. Raises ConfigError if the block is damaged."""
        data = self._read(f"blocks/{block.name}", block.size_bytes)
        if hashlib.sha256(data).hexdigest() != block.sha256:
            raise ConfigError(f"the copy in {self.address} is damaged: the SHA-256 of a block differs")
        return data

    def write_block(self, block: StoredBlock, data: bytes) -> None:
        self._request("write to", f"blocks/{block.name}", partial(_write, data))

    def delete(self, commit_numbers: Iterable[int], block_names: Iterable[str]) -> Iterator[None]:
        """Deletes the commits, then the blocks. Yields after each deletion, so that the caller can track progress."""
        for name in (*map(_commit_path, commit_numbers), *(f"blocks/{name}" for name in block_names)):
            self.delete_object(name)
            yield

    def delete_object(self, name: str) -> None:
        self._request("delete from", name, _delete)

    def _read(self, name: str, max_bytes: int) -> bytes:
        return self._request("read from", name, lambda files, path: bytes(files.cat_file(path, start=0, end=max_bytes)))

    def _request[Result](self, verb: str, name: str, action: Callable[[Any, str], Result]) -> Result:
        """Calls ``action`` with fsspec's file system and the path of ``name``. ``verb`` names the action in errors."""
        try:
            with suppress(PermissionError):  # try twice: the second call uses the new credentials if they were renewed
                return self._call_driver(name, action)
            return self._call_driver(name, action)
        except Exception as error:  # noqa: BLE001 - each driver has its own exceptions
            reason = hide_credentials(f"{type(error).__name__}: {error}", os.environ).partition("\n")[0][:500]
            fix = "check the address, the credentials on this machine, and the store's free space"
            if isinstance(error, PermissionError):
                fix = f"give this machine valid credentials that may {verb} that address"
            raise HostError(f"cannot {verb} {self.address}: {reason}", fix=fix) from None

    def _call_driver[Result](self, name: str, action: Callable[[Any, str], Result]) -> Result:
        import fsspec

        files, path = fsspec.url_to_fs(self.address)
        try:
            return action(files, f"{path}/{name}".removesuffix("/"))
        except Exception:
            # Make the next call reload the credentials: fsspec caches file systems, and an s3fs 2026.9 file system
            # reads the credentials file only once.
            files.clear_instance_cache()
            raise


def require_store_driver(address: str | None) -> None:
    """Raises HostError if fsspec, or its driver for ``address``, is not installed. Does not contact the store."""
    for protocol in re.findall(r"(?:^|::)([\w+.-]+)(?=:)", address or ""):
        try:
            import fsspec

            fsspec.get_filesystem_class(protocol)
        except ImportError as error:
            what = f"a package for addresses with {protocol}:// is not installed"
            raise HostError(
                what, why=str(error), fix=f"pip install {_PACKAGE_BY_PROTOCOL.get(protocol, f'fsspec[{protocol}]')}"
            ) from None
        except ValueError:
            fix = "begin the address with s3://, gs://, az:// or file://"
            raise ConfigError(f"fsspec knows no addresses with {protocol}://", fix=fix) from None


def _commit_path(number: int) -> str:
    return f"commits/{number:08}.json"


def _list_sizes(files: Any, path: str) -> dict[str, int]:
    files.invalidate_cache()
    try:
        entries = files.ls(path, detail=True)
    except FileNotFoundError:
        return {}
    return {entry["name"].rstrip("/").rpartition("/")[2]: entry["size"] or 0 for entry in entries}


def _write(data: bytes, files: Any, path: str) -> None:
    _make_parent_directory(files, path)
    files.pipe_file(path, data)


def _create(data: bytes, files: Any, path: str) -> bool:
    """Writes a new object; s3fs sends ``If-None-Match: *``. Returns False if the driver reports that the object
    exists."""
    _make_parent_directory(files, path)
    try:
        if getattr(files, "local_file", False):  # for local files, pipe_file's check and creation are not atomic
            with files.open(path, "xb") as file:
                file.write(data)
        else:
            files.pipe_file(path, data, mode="create")
    except FileExistsError:
        return False
    return True


def _delete(files: Any, path: str) -> None:
    with suppress(FileNotFoundError):
        files.rm_file(path)


def _make_parent_directory(files: Any, path: str) -> None:
    # Skip asynchronous drivers: their object stores need no directories, and mkdir would create a bucket.
    if not files.async_impl:
        files.makedirs(path.rpartition("/")[0], exist_ok=True)
