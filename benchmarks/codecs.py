"""What codecs cost in learning, and what they save in time: examples/text.py on two hosts with a slow wire.

    python -m benchmarks.codecs --rate 100mbit --samples 9600 --seeds 2

Told by codec: the loss on text that is held out, in nats a byte, its mean over the seeds and its range; how long
training took beside that without a codec and the same seed; and how much was sent. Every run has processes of its own,
which take a few seconds to begin. Hosts are network namespaces (root, ``ip``, ``tc``) with one worker each, one thread.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import mean

from benchmarks.harness.option_types import names, positive
from benchmarks.harness.teams import ROOT
from benchmarks.harness.virtual_hosts import train_on_hosts
from paceline.config import CODECS
from tests.support.hosts.namespaces import Host, two_hosts, unavailable_reason

_HELD_OUT = re.compile(r"held-out loss: ([\d.]+)")


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--codecs", type=names(CODECS), default=list(CODECS), help=f"of {','.join(CODECS)}")
    parser.add_argument("--pace", default="sync", help="as paceline has it (default sync)")
    parser.add_argument("--rate", default="100mbit", help="of each host's interface, as tc has it (default 100mbit)")
    parser.add_argument("--samples", type=positive(int), default=9600, help="windows of text (default 9600)")
    parser.add_argument("--seeds", type=positive(int), default=2, help="runs of each codec (default 2)")
    options = parser.parse_args(argv)
    if why := unavailable_reason():
        print(f"error: {why}", file=sys.stderr)
        return 2
    results: dict[str, list[tuple[float, float, float]]] = {codec: [] for codec in options.codecs}
    with two_hosts() as hosts, tempfile.TemporaryDirectory(prefix="codecs-") as directory:
        for host in hosts:
            host.slow(options.rate)
        for seed in range(options.seeds):
            for codec in options.codecs:
                run = _train(hosts, directory, codec, options.pace, options.samples, seed)
                results[codec].append(run)
                print(f"seed {seed}, {codec}: loss {run[0]:.3f}, {run[1]:.1f} s, {run[2]:.1f} MB sent", flush=True)
    print(f"\ntext, 2 hosts, 1 worker each, {options.rate}, pace {options.pace}, {options.samples} samples")
    print(f"{'':6}{'loss':>8}{'range':>14}{'s':>8}{'x time':>8}{'MB sent':>9}")
    for codec, runs in results.items():
        losses, seconds, sent = zip(*runs, strict=True)
        took = mean(own / first[1] for own, first in zip(seconds, next(iter(results.values())), strict=True))
        span = f"{min(losses):.3f}..{max(losses):.3f}"
        print(f"{codec:6}{mean(losses):8.3f}{span:>14}{mean(seconds):8.1f}{took:8.2f}{mean(sent):9.1f}")
    return 0


def _train(
    hosts: tuple[Host, Host], directory: str, codec: str, pace: str, samples: int, seed: int
) -> tuple[float, float, float]:
    """The loss, how many seconds it took, and MB sent."""
    script = f"{ROOT}/examples/text.py", "--samples", str(samples)
    summary, output = train_on_hosts(hosts, Path(directory), script, {"codec": codec, "pace": pace, "seed": seed})
    held_out = _HELD_OUT.search(output)
    assert held_out is not None
    return float(held_out[1]), summary["seconds"], summary["bytes_sent"] / 1e6


if __name__ == "__main__":
    sys.exit(main())
