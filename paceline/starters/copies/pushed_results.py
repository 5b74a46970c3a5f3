"""Reads a run's results from a machine that still has paceline 0.6 or older, which sends them unasked."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from paceline.network.files.file_channel import FileChannel
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.starters.copies.disk_space import check_free_space
from paceline.starters.copies.result_files import (
    STAGING_DIRECTORY,
    FetchedFiles,
    Roots,
    check_script_file,
    place_staged_files,
)
from paceline.starters.copies.store_records import StoreRecord


class _RunFinished(msgspec.Struct, tag=12):
    pass


class _FileStarted(msgspec.Struct, tag=30):
    root: str
    path: bytes


class _FileContinued(msgspec.Struct, tag=31):
    data: bytes = b""


class _FilesFinished(msgspec.Struct, tag=32):
    skipped: list[bytes] = []


def iter_pushed_messages(channel: FileChannel, run_directory: Path) -> Iterator[object]:
    """Yields the run's records; on the next call, the messages with the script's files. Raises OSError, ValueError."""
    decoder = msgspec.msgpack.Decoder(StoreRecord | _RunFinished | _FileStarted | _FileContinued | _FilesFinished)
    while (message := decoder.decode(frame := channel.receive())) != _RunFinished():
        check_free_space(run_directory, len(frame))
        yield message


def store_pushed_script_files(channel: FileChannel, roots: Roots) -> FetchedFiles:
    """Raises InvalidMessageError, OSError, ValueError."""
    names = list[str]()
    for message in iter_pushed_messages(channel, roots["run"]):
        match message:
            case _FileStarted():
                names.append(f"{message.root}/{os.fsdecode(message.path)}")
                check_script_file(names[-1], roots)
                path = roots["run"] / STAGING_DIRECTORY / names[-1]
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(b"")
            case _FileContinued() if names:
                with path.open("ab") as file:
                    file.write(message.data)
            case _FilesFinished():
                return place_staged_files(names, message.skipped, roots)
    raise InvalidMessageError("the script's files are incomplete")
