"""Claims about the copy of a run's directory on another machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from paceline.core.checkpoint.checkpoints import CheckpointStore
from paceline.errors import ConfigError
from paceline.protocol.hosts.link_session import InvalidMessageError
from paceline.starters.copies.run_replication import (
    CheckpointCopyFinished,
    CheckpointCopyStarted,
    ReplicaReceiver,
    ReplicatedFileChunk,
    ReplicationMessage,
)


def checkpoint_messages(directory: Path, step: int) -> list[ReplicationMessage]:
    """Returns the messages that bring a checkpoint."""
    directory.mkdir(exist_ok=True)
    path = CheckpointStore(directory).write(step, {}, {"state": {"step": step}})
    files = {file.name: file.read_bytes() for file in path.iterdir()} | {"passes": b"until %d" % step}
    pieces = [ReplicatedFileChunk(name, 0, data, is_checkpoint_file=True) for name, data in files.items()]
    return [CheckpointCopyStarted(sum(map(len, files.values()))), *pieces, CheckpointCopyFinished(step, 10 * step)]


def receive(directory: Path, messages: list[ReplicationMessage], saved: list[int]) -> None:
    (directory / "copy").mkdir(exist_ok=True)
    receiver = ReplicaReceiver(directory / "copy", directory / "incoming", saved.append)
    for message in messages:
        receiver.handle_message(message)


def test_checkpoint_replaces_those_of_stepped_down_partition(tmp_path: Path) -> None:
    saved = list[int]()
    receive(tmp_path, checkpoint_messages(tmp_path / "a", 9) + checkpoint_messages(tmp_path / "b", 5), saved)
    assert [path.name for path in CheckpointStore(tmp_path / "copy").list_checkpoint_paths()] == ["step-00000005"]
    assert ((tmp_path / "copy" / "passes").read_text(), saved) == ("until 5", [90, 50])


def test_incomplete_copy_keeps_older_one(tmp_path: Path) -> None:
    saved = list[int]()
    receive(tmp_path, checkpoint_messages(tmp_path / "a", 1), saved)
    newer = checkpoint_messages(tmp_path / "a", 2)
    for count in range(len(newer)):
        receive(tmp_path, newer[:count], saved)
    for lacking in (1, 2):
        with pytest.raises(ConfigError):
            receive(tmp_path, newer[:lacking] + newer[lacking + 1 :], saved)
    assert CheckpointStore(tmp_path / "copy").load().step == 1
    assert ((tmp_path / "copy" / "passes").read_text(), saved) == ("until 1", [10])


def test_resent_file_replaces_old_lines(tmp_path: Path) -> None:
    receive(tmp_path, [ReplicatedFileChunk("metrics.jsonl", 0, b"1\n2\n3\n")], [])
    receive(
        tmp_path, [ReplicatedFileChunk("metrics.jsonl", 0, b"1\n"), ReplicatedFileChunk("metrics.jsonl", 2, b"4\n")], []
    )
    assert (tmp_path / "copy" / "metrics.jsonl").read_text() == "1\n4\n"


@pytest.mark.parametrize(
    "messages",
    [
        [ReplicatedFileChunk("../train.py", 0, b"x")],
        [ReplicatedFileChunk("logs/../../worker-0.log", 0, b"x")],
        [ReplicatedFileChunk("hands/0/order.json", 0, b"x")],
        [ReplicatedFileChunk("metrics.jsonl", 2**40, b"x")],
        [ReplicatedFileChunk("state.json", 0, b"x", is_checkpoint_file=True)],
        [CheckpointCopyStarted(1), ReplicatedFileChunk("../state.json", 0, b"x", is_checkpoint_file=True)],
        [CheckpointCopyStarted(1), ReplicatedFileChunk("state.json", 0, b"xx", is_checkpoint_file=True)],
    ],
)
def test_wrong_names_and_sizes_are_refused(tmp_path: Path, messages: list[ReplicationMessage]) -> None:
    with pytest.raises(InvalidMessageError):
        receive(tmp_path, messages, [])
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def test_checkpoint_leaves_half_of_disk_free(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="more than half"):
        receive(tmp_path, [CheckpointCopyStarted(2**60)], [])
