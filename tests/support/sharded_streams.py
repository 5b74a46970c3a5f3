"""Reads a stream by shard in the test's process, and writes the files of such streams."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path

from paceline.core.data.sharded_stream import ShardedStream, shard_source_of_loader
from paceline.protocol.stream_log import ShardClaimed
from tests.support.loader_epochs import EpochRecorder


class SharedLog(EpochRecorder):
    def __init__(self):
        super().__init__()
        self.entries = []
        self.loop_calls = self

    def report_data_fingerprint(self, loader, fingerprint): ...

    def open_stream_log(self, loader, opened):
        self.entries.append(opened)
        return [*self.entries]

    def append_to_stream_log(self, loader, entries):
        self.entries += entries

    def claim_shard(self, loader, claim):
        self.entries.append(claim)
        return sum(isinstance(entry, ShardClaimed) and entry.sharding == claim.sharding for entry in self.entries) - 1


def read_by_shard(loader, data_shard, log, skip=0):
    sharder = ShardedStream(loader, 0, data_shard, log, lambda _: 1, shard_source_of_loader(loader))
    return (batch for batch, _ in sharder.iter_shard(None, skip))


def write_parquet(path: Path, numbers: range) -> None:
    import pyarrow.parquet

    pyarrow.parquet.write_table(pyarrow.table({"number": numbers}), path.with_suffix(".parquet"))


def write_tar(path: Path, numbers: range) -> None:
    with tarfile.open(path.with_suffix(".tar"), "w") as archive:
        for number in numbers:
            member = tarfile.TarInfo(f"{number}.txt")
            member.size = len(text := str(number).encode())
            archive.addfile(member, io.BytesIO(text))
