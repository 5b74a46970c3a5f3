"""Do more machines on a slow network reach a loss sooner than the fastest of them alone?

    python -m benchmarks.time_to_loss
    python -m benchmarks.time_to_loss --speeds 3,1,1 --rates 20mbit --modes async --seeds 3

Every run trains a transformer of 1.9 MB for the same time (``timed_training.py``). Its *speedup* is the time that the
fastest machine alone needs for the same held-out loss, divided by that time. The machine alone trains for a quarter of
the time, half, all and twice of it; between these, the logarithm of its time is interpolated. The first machine
coordinates. Hosts are network namespaces (root, ``ip``, ``tc``), and links are encrypted.

The machine alone keeps one worker's batch. A larger one would not make it faster, since the time of a batch is set in
proportion to its samples, and would only give it fewer updates.
"""

from __future__ import annotations

import argparse
import math
import os
import re
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise, product
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.harness.option_types import names, positive
from benchmarks.harness.teams import ROOT
from benchmarks.harness.virtual_hosts import train_on_hosts
from benchmarks.workloads import timed_training
from tests.support.hosts.namespaces import some_hosts, unavailable_reason

_RESULT = re.compile(r"held-out loss ([\d.]+) after ([\d.]+) s")
_BASELINE_SHARES = (0.25, 0.5, 1.0, 2.0)

MODES = {"sync": "sync", "local": "local:64", "async": "async"}  # all with int4; sync balances unequal workers


class Result(NamedTuple):
    loss: float
    seconds: float

    @classmethod
    def from_output(cls, output: str) -> Result:
        match = _RESULT.search(output)
        assert match is not None, output
        return cls(float(match[1]), float(match[2]))


def seconds_to_reach(loss: float, baseline: Sequence[Result]) -> float:
    """``baseline``: shortest run first. Extrapolates from the nearest two runs if the loss is outside their range."""
    segments = [*pairwise(baseline)]
    shorter, longer = next((pair for pair in segments if loss >= pair[1].loss), segments[-1])
    fraction = (shorter.loss - loss) / (shorter.loss - longer.loss)
    return shorter.seconds * math.pow(longer.seconds / shorter.seconds, fraction)


def train_alone(script: Sequence[str]) -> Result:
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": ROOT}
    return Result.from_output(subprocess.check_output([sys.executable, *script], env=environment, text=True))


def train_together(script: Sequence[str], speeds: Sequence[float], rate: str, pace: str) -> Result:
    options = {"pace": pace, "codec": "int4", "check_first_step": "off"}
    if pace == "sync" and len(set(speeds)) > 1:
        options["balance"] = "1"
    with some_hosts(len(speeds)) as hosts, tempfile.TemporaryDirectory(prefix="time-to-loss-") as directory:
        for host in hosts:
            host.slow(rate)
        return Result.from_output(train_on_hosts(hosts, Path(directory), script, options)[1])


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--speeds", nargs="+", default=["3,1,1", "1,1"], help="of each machine (default 3,1,1 1,1)")
    parser.add_argument("--rates", default="100mbit,20mbit", help="as tc has it (default 100mbit,20mbit)")
    parser.add_argument("--modes", type=names(MODES), default=list(MODES), help=f"of {','.join(MODES)}")
    parser.add_argument("--seconds", type=positive(float), default=20.0, help="of each run (default 20)")
    parser.add_argument("--batch-ms", type=positive(float), default=20.0, help="of the fastest machine (default 20)")
    parser.add_argument("--lr", type=positive(float), default=2e-3, help="tuned for one machine (default 0.002)")
    parser.add_argument("--seeds", type=positive(int), default=2, help="runs of each mode (default 2)")
    options = parser.parse_args(argv)
    if why := unavailable_reason():
        print(f"error: {why}", file=sys.stderr)
        return 2

    def script(seconds: float, learning_rate: float, seed: int, speeds: Sequence[float]) -> list[str]:
        batch_ms = [options.batch_ms * max(speeds) / speed for speed in speeds]
        return [timed_training.__file__, *map(str, (seconds, learning_rate, seed, *batch_ms))]

    speedups = defaultdict[str, list[float]](list)
    for seed in range(options.seeds):
        baseline = [train_alone(script(share * options.seconds, options.lr, seed, [1])) for share in _BASELINE_SHARES]
        print(f"seed {seed}, alone:", ", ".join(f"{loss:.3f} in {s:.0f} s" for loss, s in baseline), flush=True)
        for cluster, rate, name in product(options.speeds, options.rates.split(","), options.modes):
            speeds = [*map(float, cluster.split(","))]
            words = script(options.seconds, options.lr, seed, speeds)
            loss, seconds = train_together(words, speeds, rate, MODES[name])
            speedups[row := f"{cluster:8}{rate:9}{name:7}"].append(seconds_to_reach(loss, baseline) / seconds)
            print(f"seed {seed}, {row}{loss:.3f} in {seconds:.0f} s: {speedups[row][-1]:.2f}", flush=True)
    print(f"\n{'speeds':8}{'network':9}{'mode':7}speedup over the fastest machine alone")
    for row, values in speedups.items():
        print(f"{row}{median(values):.2f} ({min(values):.2f} to {max(values):.2f})")
    return 0


if __name__ == "__main__":
    sys.exit(main())
