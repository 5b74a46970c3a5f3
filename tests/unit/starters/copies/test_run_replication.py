"""Claims about the copy of a run's directory on another machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.errors import ConfigError
from paceline.protocol.hosts.link_session import InvalidMessage
from paceline.starters.copies.run_replication import CheckpointBegin, Complete, CopiedBytes, CopyMessage, CopyReceiver


def checkpoint(directory: Path, step: int) -> list[CopyMessage]:
    """Returns the messages that bring a checkpoint."""
    directory.mkdir(exist_ok=True)
    path = Checkpoints(directory).write(step, {}, {"state": {"step": step}})
    files = {file.name: file.read_bytes() for file in path.iterdir()} | {"passes": b"until %d" % step}
    pieces = [CopiedBytes(name, 0, data, is_of_checkpoint=True) for name, data in files.items()]
    return [CheckpointBegin(sum(map(len, files.values()))), *pieces, Complete(step, 10 * step)]


def receive(directory: Path, messages: list[CopyMessage], saved: list[int]) -> None:
    (directory / "copy").mkdir(exist_ok=True)
    receiver = CopyReceiver(directory / "copy", directory / "incoming", saved.append)
    for message in messages:
        receiver.take(message)


def test_a_checkpoint_replaces_those_of_a_part_that_has_yielded(tmp_path: Path) -> None:
    saved = list[int]()
    receive(tmp_path, checkpoint(tmp_path / "a", 9) + checkpoint(tmp_path / "b", 5), saved)
    assert [path.name for path in Checkpoints(tmp_path / "copy").paths()] == ["step-00000005"]
    assert ((tmp_path / "copy" / "passes").read_text(), saved) == ("until 5", [90, 50])


def test_a_copy_that_lacks_any_piece_leaves_the_older_one(tmp_path: Path) -> None:
    saved = list[int]()
    receive(tmp_path, checkpoint(tmp_path / "a", 1), saved)
    newer = checkpoint(tmp_path / "a", 2)
    for count in range(len(newer)):
        receive(tmp_path, newer[:count], saved)
    for lacking in (1, 2):
        with pytest.raises(ConfigError):
            receive(tmp_path, newer[:lacking] + newer[lacking + 1 :], saved)
    assert Checkpoints(tmp_path / "copy").load().step == 1
    assert ((tmp_path / "copy" / "passes").read_text(), saved) == ("until 1", [10])


def test_a_file_that_is_sent_again_loses_its_old_lines(tmp_path: Path) -> None:
    receive(tmp_path, [CopiedBytes("metrics.jsonl", 0, b"1\n2\n3\n")], [])
    receive(tmp_path, [CopiedBytes("metrics.jsonl", 0, b"1\n"), CopiedBytes("metrics.jsonl", 2, b"4\n")], [])
    assert (tmp_path / "copy" / "metrics.jsonl").read_text() == "1\n4\n"


@pytest.mark.parametrize(
    "messages",
    [
        [CopiedBytes("../train.py", 0, b"x")],
        [CopiedBytes("logs/../../worker-0.log", 0, b"x")],
        [CopiedBytes("hands/0/order.json", 0, b"x")],
        [CopiedBytes("metrics.jsonl", 2**40, b"x")],
        [CopiedBytes("state.json", 0, b"x", is_of_checkpoint=True)],
        [CheckpointBegin(1), CopiedBytes("../state.json", 0, b"x", is_of_checkpoint=True)],
        [CheckpointBegin(1), CopiedBytes("state.json", 0, b"xx", is_of_checkpoint=True)],
    ],
)
def test_wrong_names_and_sizes_are_refused(tmp_path: Path, messages: list[CopyMessage]) -> None:
    with pytest.raises(InvalidMessage):
        receive(tmp_path, messages, [])
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def test_a_checkpoint_leaves_half_of_the_disk_free(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="more than half"):
        receive(tmp_path, [CheckpointBegin(2**60)], [])
