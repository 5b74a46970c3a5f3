"""The launcher's part of checkpoints: one is written when all of its parts are there, and no sooner."""

from __future__ import annotations

import errno
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from paceline.core.checkpoint.async_writer import AsyncCheckpointWriter
from paceline.core.checkpoint.checkpoints import Checkpoints
from paceline.core.checkpoint.snapshot import send
from paceline.core.memory.channel import Channel


class Job:
    """A saver, with methods that send it what workers would send."""

    def __init__(self, directory: Path, workers: int = 2, first: str = "") -> None:
        self.told: list[tuple[str, str]] = []
        self.store = Checkpoints(directory)
        self.saver = AsyncCheckpointWriter(
            self.store, workers, lambda kind, text: self.told.append((kind, text)), first
        )

    def give(
        self, rank: int, number: int, groups: Mapping[str, Any], documents: Mapping[str, Any], step: int = 0
    ) -> None:
        mine, its = Channel.pair()
        send(mine, number, step, groups, documents)
        ((message, descriptors),) = its.drain()
        self.saver.add_part(rank, message, descriptors[0])
        mine.close()
        its.close()

    def whole(self, number: int) -> None:
        self.shared(0, number, step=number)
        for rank in (0, 1):
            self.own(rank, number)
        self.saver.close()

    def own(self, rank: int, number: int) -> None:
        self.give(rank, number, {f"worker-{rank}": {"a": torch.tensor([rank])}}, {f"worker-{rank}": {"rank": rank}})

    def shared(self, rank: int, number: int, step: int) -> None:
        values = torch.arange(6.0).view(2, 3).t()
        self.give(rank, number, {"model": {"w": values}, "optimizer": {}}, {"state": {"step": step}}, step)


def test_a_checkpoint_is_written_when_all_parts_are_there(tmp_path: Path) -> None:
    job = Job(tmp_path)
    job.own(1, 7)
    job.shared(0, 7, step=70)
    job.saver.turn()
    assert job.store.paths() == []
    job.own(0, 7)
    job.saver.close()
    ((kind, text),) = job.told
    assert kind == "checkpoint"
    assert text.startswith("checkpoint of step 70 saved in ")
    loaded = job.store.load()
    assert (loaded.step, loaded.documents["worker-1"]) == (70, {"rank": 1})
    dtype, shape, data = loaded.tensors["model"]["w"]
    assert (dtype, shape) == ("float32", (3, 2))
    assert torch.frombuffer(bytearray(data), dtype=torch.float32).tolist() == [0.0, 3.0, 1.0, 4.0, 2.0, 5.0]


def test_a_checkpoint_without_the_state_of_any_script_is_not_written(tmp_path: Path) -> None:
    job = Job(tmp_path)
    job.shared(0, 7, step=70)
    job.give(1, 7, {}, {"worker-1": {"is_behind": True}})
    job.saver.lost(0)
    job.saver.close()
    assert job.store.paths() == []


@pytest.mark.parametrize("finished", [False, True])
def test_a_checkpoint_does_not_wait_for_a_worker_that_is_gone(finished: bool, tmp_path: Path) -> None:
    job = Job(tmp_path)
    job.shared(0, 7, step=70)
    job.own(0, 7)
    job.saver.lost(1, finished=finished)
    job.saver.close()
    assert [path.name for path in job.store.paths()] == ["step-00000070"]
    job.shared(0, 8, step=80)
    job.own(0, 8)
    job.saver.close()
    assert len(job.store.paths()) == (2 if finished else 1)  # another may have taken its place


def test_an_older_checkpoint_that_is_incomplete_is_dropped(tmp_path: Path) -> None:
    job = Job(tmp_path)
    job.shared(0, 7, step=70)
    job.own(0, 7)
    for rank in (0, 1):
        job.own(rank, 8)
    job.shared(1, 8, step=80)
    job.own(1, 7)
    job.saver.close()
    assert [path.name for path in job.store.paths()] == ["step-00000080"]


def test_a_checkpoint_that_cannot_be_written_gives_an_alarm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = Job(tmp_path)

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    job.shared(0, 7, step=70)
    for rank in (0, 1):
        job.own(rank, 7)
    job.saver.close()
    ((kind, text),) = job.told
    assert kind == "alarm"
    assert "the checkpoint of step 70 could not be written" in text
    assert job.store.paths() == []
    assert msgspec.json.encode(text)


def test_only_the_first_automatic_checkpoint_is_reported(tmp_path: Path) -> None:
    job = Job(tmp_path, first="it can be resumed")
    for number in (1, 2, 3):
        job.whole(number)
    assert job.told == [("checkpoint", "it can be resumed")]
    assert [path.name for path in job.store.paths()] == ["step-00000002", "step-00000003"]


def test_automatic_checkpoints_leave_half_of_the_disk_and_warn_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "measured").mkdir()
    measured = Job(tmp_path / "measured")
    measured.whole(1)
    files = [file for file in measured.store.paths()[0].iterdir() if file.name != "manifest.json"]
    size_bytes = sum(file.stat().st_size for file in files)
    monkeypatch.setattr(Checkpoints, "_free_bytes", lambda self: 1.5 * size_bytes)
    job = Job(tmp_path, first="it can be resumed")
    job.whole(1)
    job.whole(2)
    ((kind, text),) = job.told
    assert kind == "alarm"
    assert "automatic checkpoints leave half of the free space" in text
    job.saver.is_automatic = False  # as after Ctrl-C
    job.whole(3)
    assert [path.name for path in job.store.paths()] == ["step-00000003"]


def test_after_a_run_that_was_stopped_one_checkpoint_stays(tmp_path: Path) -> None:
    job = Job(tmp_path, first="it can be resumed")
    job.saver.close(trim=True)
    for number in (1, 2):
        job.whole(number)
    job.saver.close(trim=True)
    assert [path.name for path in job.store.paths()] == ["step-00000002"]


def test_an_automatic_checkpoint_does_not_replace_one_from_before_the_loss_was_nan(tmp_path: Path) -> None:
    job = Job(tmp_path, first="it can be resumed")
    job.whole(1)
    job.shared(0, 2, step=2)
    for rank in (0, 1):
        job.own(rank, 2)
    job.saver.turn(diverges=True)
    job.saver.close()
    assert [path.name for path in job.store.paths()] == ["step-00000001"]


def test_a_failed_deletion_does_not_hide_a_failed_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: Path, ignore_errors: bool = False) -> None:
        if not ignore_errors:
            raise PermissionError

    job = Job(tmp_path, first="it can be resumed")
    with monkeypatch.context() as patch:
        patch.setattr("shutil.rmtree", refuse)
        for number in (1, 2, 3, 4):
            job.whole(number)
    monkeypatch.setattr("os.statvfs", lambda path: os.statvfs_result((1, 1, 1, 0, 0, 0, 0, 0, 0, 0)))  # a full disk
    job.whole(5)
    deletion, writing = (text for kind, text in job.told if kind == "alarm")
    assert "older ones could not be deleted" in deletion
    assert "No space left" in writing
