"""Trains on a folder of compressed shards, whose decoding takes most of the time: python stream_training.py FOLDER

A parameter counts how often each sample is trained on. ``--whole`` hides the shards from paceline. With ``--kill``,
worker 1 dies once, halfway through the epoch. Each process appends its bytes read and its peak memory to a file.
"""

from __future__ import annotations

import argparse
import os
import resource
import signal
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

import paceline

SAMPLE_BYTES, SAMPLES_PER_SHARD, _BATCH = 2**19, 16, 16


def write_shards(folder: Path, num_shards: int) -> None:
    values = torch.randint(4, (2**14,), dtype=torch.uint8).repeat(SAMPLE_BYTES // 2**14)
    sample = zlib.compress(values.numpy().tobytes())
    for shard in range(num_shards):
        (folder / f"{shard:06}.shard").write_bytes(sample * SAMPLES_PER_SHARD)


class WholeStream(IterableDataset[tuple[int, Tensor]]):
    def __init__(self, paths: Sequence[Path]) -> None:
        self._paths = paths

    def __iter__(self) -> Iterator[tuple[int, Tensor]]:
        for path in self._paths:
            data = path.read_bytes()
            report(path.parent, "read", len(data))
            for index in range(SAMPLES_PER_SHARD):
                decoder = zlib.decompressobj()
                values, data = bytearray(decoder.decompress(data)), decoder.unused_data
                features = torch.frombuffer(values, dtype=torch.uint8).view(16, -1).float().sqrt().mean(1)
                yield int(path.stem) * SAMPLES_PER_SHARD + index, features


class ShardStream(WholeStream):
    @property
    def num_shards(self) -> int:
        return len(self._paths)

    def shard(self, num_shards: int, index: int) -> WholeStream:
        return WholeStream(self._paths[index::num_shards])


def report(folder: Path, name: str, value: int) -> None:
    with (folder / f"{name}-{os.getpid()}").open("a") as file:
        print(value, file=file)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=Path)
    parser.add_argument("--whole", action="store_true")
    parser.add_argument("--kill", action="store_true")
    options = parser.parse_args()
    paths = sorted(options.folder.glob("*.shard"))
    counts = torch.nn.Parameter(torch.zeros(len(paths) * SAMPLES_PER_SHARD))
    optimizer = torch.optim.Adam([counts], lr=1.0, betas=(0.0, 0.0), eps=1e-20, maximize=True)  # adds 1 for each use
    run = paceline.init()
    optimizer, loader = run.wrap(optimizer, DataLoader((WholeStream if options.whole else ShardStream)(paths), _BATCH))
    for numbers, _ in loader:
        is_halfway = run.rank == 1 and run.step == len(counts) // _BATCH // run.num_workers // 2
        if options.kill and is_halfway and not (marker := options.folder / "killed").exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        counts[numbers].mean().backward()
        optimizer.step()
    report(options.folder, "memory", 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
    if counts.round().unique().tolist() != [1]:
        raise SystemExit("error: not every sample has counted once")


if __name__ == "__main__":
    main()
