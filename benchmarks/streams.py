"""What does it gain to divide a stream by shard? Two workers train where decoding is the limit.

    python -m benchmarks.streams

First the speed, beside the same stream with its shards hidden, in turns. Then one epoch with a killed worker, at one
and at ten times the size: how often the files were read, and the peak memory of the largest worker.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.harness.option_types import positive
from benchmarks.harness.rounds import ratios
from benchmarks.workloads import stream_training


class Measurement(NamedTuple):
    samples_per_s: float
    times_read: float
    peak_memory_bytes: int


def train(num_shards: int, *script_options: str) -> Measurement:
    with tempfile.TemporaryDirectory(prefix="streams-") as name:
        stream_training.write_shards(folder := Path(name), num_shards)
        options = "--workers", "2", "--json", "--check-first-step", "off", "--run-dir", f"{name}/runs"
        command = [sys.executable, "-m", "paceline", "run", *options, stream_training.__file__, name, *script_options]
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        if ended.returncode:
            raise SystemExit(ended.stderr)

        def reported(kind: str) -> list[int]:
            return [int(value) for path in folder.glob(f"{kind}-*") for value in path.read_text().split()]

        size_bytes = sum(path.stat().st_size for path in folder.glob("*.shard"))
        summary = json.loads(ended.stdout.splitlines()[-1])
        return Measurement(summary["samples_per_s"], sum(reported("read")) / size_bytes, max(reported("memory")))


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--shards", type=positive(int), default=200, help="of 8 MB, decoded (default 200)")
    parser.add_argument("--rounds", type=positive(int), default=3, help="runs of each way (default 3)")
    options = parser.parse_args(argv)
    pairs = [(train(options.shards), train(options.shards, "--whole")) for _ in range(options.rounds)]
    speedups = ratios(*([run.samples_per_s for run in runs] for runs in zip(*pairs, strict=True)))
    print(f"by shard: {median(speedups):.2f} ({min(speedups):.2f} to {max(speedups):.2f}) times as fast as whole")
    print(f"times read: {pairs[0][0].times_read:.2f} by shard, {pairs[0][1].times_read:.2f} whole")
    for num_shards in (options.shards, 10 * options.shards):
        killed = train(num_shards, "--kill")
        size_gb = num_shards * stream_training.SAMPLES_PER_SHARD * stream_training.SAMPLE_BYTES / 1e9
        memory = f"at most {killed.peak_memory_bytes / 1e6:.0f} MB a worker"
        print(f"{size_gb:.1f} GB with a kill: each sample once, read {killed.times_read:.3f} times, {memory}")


if __name__ == "__main__":
    main()
