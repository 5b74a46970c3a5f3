"""A snapshot's file survives a kill, and tells how many batches were trained on after it."""

from __future__ import annotations

import pytest

from paceline.core.epochs.data_position import make_epoch_id
from paceline.core.variables import variable_files
from paceline.core.variables.variable_files import UNKNOWN, SnapshotHeader, encode, missed_batches, path_of, read, write

EPOCH = make_epoch_id(0, 3)


def trained(*places, leases=None, in_steps=False):
    return {"places": list(places), "leases": leases or {}, "in_steps": in_steps}


def test_the_newest_whole_file_is_read_wherever_the_writer_was_killed(tmp_path):
    path, header = path_of(tmp_path, 0), SnapshotHeader(3, 1, EPOCH, 0)
    write(path, header, b"old")
    new = path.with_name("worker-0.new")
    new.write_bytes(encode(header) + b"ne")
    assert bytes(read(path)[1]) == b"old"
    path.unlink()
    assert read(path) is None
    new.write_bytes(encode(header) + b"new")
    assert bytes(read(path)[1]) == b"new"


@pytest.mark.parametrize(
    ("header", "now", "missed"),
    [
        (SnapshotHeader(0, 0, EPOCH, 4), trained(EPOCH, 7), 3),
        (SnapshotHeader(0, 0, EPOCH, 0), trained(make_epoch_id(0, 2), 9), 0),  # no step in this epoch yet
        (SnapshotHeader(0, 0, EPOCH, 4), trained(EPOCH, 3), None),  # the snapshot has a batch that does not count
        (
            SnapshotHeader(0, 0, EPOCH, 0),
            trained(make_epoch_id(0, 3, sharding=1), 2),
            None,
        ),  # it has taken over a lost worker's batches
        (SnapshotHeader(0, 0, EPOCH, 4, can_replay=False), trained(EPOCH, 7), None),
        (SnapshotHeader(0, 0, EPOCH, 0, can_replay=False), trained(make_epoch_id(1, 3), 7), None),
        (SnapshotHeader(0, 0, EPOCH, 40), trained(0, 0, leases={"0": [42]}), 2),
        (SnapshotHeader(0, 0, EPOCH, 4), trained(EPOCH, 5, EPOCH, 8, in_steps=True), 4),
        (SnapshotHeader(0, 0, EPOCH, 4, missed=UNKNOWN), trained(EPOCH, 4), None),
    ],
)
def test_missed_batches(header, now, missed):
    assert missed_batches(header, 0, now) == missed


def test_a_resume_takes_the_checkpoints_files_and_a_lost_workers_older_one(tmp_path):
    for rank, step in enumerate((99, 8, 99)):
        write(path_of(tmp_path, rank), SnapshotHeader(3, step, EPOCH, 2), b"own")
    state = {"step": 10, "trained_batches": trained(*(EPOCH, 5) * 3)}
    variable_files.rewind(tmp_path, state, {0: encode(SnapshotHeader(5, 10, EPOCH, 5)) + b"saved"})
    found = [read(path_of(tmp_path, rank)) for rank in range(3)]
    assert [one and (bytes(one[1]), one[0].missed) for one in found] == [(b"saved", 0), (b"own", 3), None]
