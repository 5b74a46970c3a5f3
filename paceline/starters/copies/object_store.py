"""Reads and writes a directory of an object store through fsspec, in the layout of ``store_commits.py``."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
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
        """Returns the size of each entry by its name; nothing if the directory does not exist."""
        with self._connect() as (files, path), suppress(FileNotFoundError):
            files.invalidate_cache()
            entries = files.ls(f"{path}/{subdirectory}".removesuffix("/"), detail=True)
            return {entry["name"].rstrip("/").rpartition("/")[2]: entry["size"] or 0 for entry in entries}
        return {}

    def list_blocks(self) -> list[str]:
        return [name for name in self.list_sizes("blocks") if re.match(BLOCK_NAME_PATTERN, name)]

    def list_commits(self) -> dict[int, int]:
        """Returns the size of each commit by its number, cut ones included."""
        sizes = self.list_sizes("commits")
        return {int(name[:8]): size for name, size in sizes.items() if re.fullmatch(r"[0-9]{8}\.json", name)}

    def read_newest_commit(self) -> tuple[StoreCommit | None, int]:
        """Returns the newest whole commit, and the highest number that is taken. A file system may have cut commits."""
        sizes = self.list_commits()
        for number in sorted(sizes, reverse=True):
            if 0 < sizes[number] <= MAX_COMMIT_BYTES:
                data = self._read(_commit_path(number), sizes[number])
                with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                    if (commit := msgspec.json.decode(data, type=StoreCommit)).number == number:
                        return commit, max(sizes)
        return None, max(sizes, default=0)

    def create_commit(self, commit: StoreCommit) -> bool:
        """Writes the commit. Returns False, and changes nothing, if its number is taken."""
        try:
            with self._connect() as (files, path):
                path = f"{path}/{_commit_path(commit.number)}"
                data = msgspec.json.encode(commit)
                _make_parent_directory(files, path)
                if getattr(files, "local_file", False):  # there, pipe_file checks and creates in two steps
                    with files.open(path, "xb") as file:
                        file.write(data)
                else:
                    files.pipe_file(path, data, mode="create")
        except HostError:
            # Stores refuse with different errors, and may have stored a commit whose acknowledgement was lost.
            newest, _ = self.read_newest_commit()
            if newest is None or newest.number < commit.number:
                raise
            return newest == commit
        return True

    def read_block(self, block: StoredBlock) -> bytes:
        """Raises ConfigError if the block is damaged."""
        data = self._read(f"blocks/{block.name}", block.size_bytes)
        if hashlib.sha256(data).hexdigest() != block.sha256:
            raise ConfigError(f"the copy in {self.address} is damaged: the SHA-256 of a block differs")
        return data

    def write_block(self, block: StoredBlock, data: bytes) -> None:
        with self._connect() as (files, path):
            _make_parent_directory(files, f"{path}/blocks/{block.name}")
            files.pipe_file(f"{path}/blocks/{block.name}", data)

    def delete(self, commit_numbers: Iterable[int], block_names: Iterable[str]) -> Iterator[None]:
        """Deletes the commits, then the blocks. Yields after each, so that the caller sees the progress."""
        for name in (*map(_commit_path, commit_numbers), *(f"blocks/{name}" for name in block_names)):
            with self._connect() as (files, path), suppress(FileNotFoundError):
                files.rm_file(f"{path}/{name}")
            yield

    def _read(self, name: str, max_bytes: int) -> bytes:
        with self._connect() as (files, path):
            return bytes(files.cat_file(f"{path}/{name}", start=0, end=max_bytes))

    @contextmanager
    def _connect(self) -> Iterator[tuple[Any, str]]:
        """Yields fsspec's file system, which fsspec caches, and the directory's path in it."""
        try:
            import fsspec

            yield fsspec.url_to_fs(self.address)
        except Exception as error:  # noqa: BLE001 - each driver has its own exceptions
            reason = hide_credentials(f"{type(error).__name__}: {error}", os.environ).partition("\n")[0][:500]
            fix = "check the address, the credentials on this machine, and the store's free space"
            raise HostError(f"{self.address} cannot be used: {reason}", fix=fix) from None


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


def _make_parent_directory(files: Any, path: str) -> None:
    # The asynchronous drivers are those of object stores, which need no directories, and would create a bucket.
    if not files.async_impl:
        files.makedirs(path.rpartition("/")[0], exist_ok=True)
