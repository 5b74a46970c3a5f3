"""Is it true what ``paceline plan --peer`` predicts of a second machine? Two hosts with a core each, on a slow network.

    python -m benchmarks.second_machine
    python -m benchmarks.second_machine --jobs mlp --rates 100mbit,1gbit --rounds 5

For each training and network, ``paceline plan --peer`` predicts first. Then one host and both train, in turns, at the
same global batch. Printed are the predicted range of the speedup, and the measured speedups: their median and range.
Hosts are network namespaces (root, ``ip``, ``tc``).
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks.harness.host_pair import Pair
from benchmarks.harness.option_types import names, positive
from benchmarks.workloads.five_trainings import TRAININGS
from tests.support.hosts.namespaces import two_hosts, unavailable_reason


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--jobs", type=names(TRAININGS), default=["mlp", "cnn", "transformer"])
    parser.add_argument("--rates", default="100mbit,1gbit", help="of the network (default 100mbit,1gbit)")
    parser.add_argument("--rounds", type=positive(int), default=3, help="runs of one host and of both (default 3)")
    parser.add_argument("--steps", type=positive(int), default=200, help="of each run (default 200)")
    options = parser.parse_args(argv)
    if why := unavailable_reason():
        print(f"error: {why}", file=sys.stderr)
        return 2
    with two_hosts() as hosts, tempfile.TemporaryDirectory(prefix="second-machine-") as name:
        pair = Pair(hosts, Path(name))
        for rate in options.rates.split(","):
            for host in hosts:
                host.slow(rate)
            for job in options.jobs:
                lowest, highest, workers = pair.predicted(job)
                found = [
                    pair.rate(job, options.steps, 2, workers) / pair.rate(job, options.steps, 1, workers)
                    for _ in range(options.rounds)
                ]
                measured = f"measured {median(found):.2f} ({min(found):.2f} to {max(found):.2f})"
                print(
                    f"{job:12} {rate:8} {workers} on each  predicted {lowest:.2f} to {highest:.2f}, {measured}",
                    flush=True,
                )
    return 0


if __name__ == "__main__":
    sys.exit(main())
