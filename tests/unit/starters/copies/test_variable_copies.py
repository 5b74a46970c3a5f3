"""Claims about the standby's copies of the scripts' variables."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from paceline.core.variables import variable_files
from paceline.core.variables.variable_files import MISSED_UNKNOWN, SnapshotHeader, snapshot_path
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.starters.copies.variable_copies import (
    VariableSnapshotChunk,
    VariableSnapshotReceiver,
    VariableSnapshotSender,
)

LARGE = bytes(range(251)) * 10_000  # several pieces


@pytest.fixture
def source(tmp_path: Path) -> Path:
    (tmp_path / "source").mkdir()
    return tmp_path / "source"


def save(directory: Path, rank: int, snapshot: bytes) -> None:
    variable_files.write_snapshot(snapshot_path(directory, rank), SnapshotHeader(len(snapshot), 1, 2, 3), snapshot)


def files_in(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.glob("variables/*")}


def copy(sender: VariableSnapshotSender, directory: Path) -> set[int]:
    """Returns the ranks whose files were sent."""
    receiver, messages = VariableSnapshotReceiver(directory), list(sender.iter_update_messages())
    for message in messages:
        receiver.handle_message(message)
    return {one.rank for one in messages if isinstance(one, VariableSnapshotChunk)}


def test_copy_equals_source_and_sends_only_changed_files(source: Path, tmp_path: Path) -> None:
    sender = VariableSnapshotSender(source)
    save(tmp_path, 7, b"of an earlier coordinator")
    save(source, 0, LARGE)
    save(source, 1, b"first")
    assert (copy(sender, tmp_path), files_in(tmp_path)) == ({0, 1}, files_in(source))
    assert not list(sender.iter_update_messages())
    save(source, 1, b"the second")
    assert (copy(sender, tmp_path), files_in(tmp_path)) == ({1}, files_in(source))
    variable_files.remove_snapshot(snapshot_path(source, 0))
    assert (copy(sender, tmp_path), files_in(tmp_path)) == (set(), files_in(source))
    assert snapshot_path(tmp_path, 1).stat().st_mode & 0o777 == 0o600


def test_incomplete_copy_keeps_older_one(source: Path, tmp_path: Path) -> None:
    save(tmp_path, 0, b"older")
    save(source, 0, LARGE)
    older, (*pieces, _) = files_in(tmp_path), VariableSnapshotSender(source).iter_update_messages()
    receiver = VariableSnapshotReceiver(tmp_path)
    for count in range(len(pieces)):
        for piece in pieces[:count]:
            receiver.handle_message(piece)
    receiver.handle_message(pieces[0])
    with pytest.raises(InvalidMessageError):
        receiver.handle_message(pieces[2])
    with pytest.raises(InvalidMessageError):
        receiver.handle_message(VariableSnapshotChunk(0, 4, 0, b"junk"))
    assert files_in(tmp_path) == older


def test_batches_counted_for_older_checkpoint_are_unknown(source: Path, tmp_path: Path) -> None:
    header = SnapshotHeader(1, 1, 2, 3, num_batches_since_snapshot=4)
    variable_files.write_snapshot(snapshot_path(source, 0), header, b"x")
    copy(VariableSnapshotSender(source), tmp_path)
    assert variable_files.read_snapshot(snapshot_path(tmp_path, 0)) == (
        replace(header, num_batches_since_snapshot=MISSED_UNKNOWN),
        b"x",
    )
