"""How long does a machine that comes or leaves hold the others? ``paceline scale --hosts`` on slow links.

    python -m benchmarks.joins
    python -m benchmarks.joins --paces overlap:4:1+int8 --machines 4 --rounds 1

Each round adds the last machine to a running job, and removes it again. Printed are the median and range of the rounds.
Hosts are network namespaces (root, ``ip``, ``tc``, ``sshd``).
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.option_types import positive
from benchmarks.harness.rounds import spread
from paceline.paces import parse_pace
from tests.support.hosts.machines import OPEN_PORT, Machines, start_machines
from tests.support.hosts.namespaces import unavailable_reason

_SCRIPT = """
import os, sys, time, torch, paceline
torch.set_num_threads(1)
torch.manual_seed(0)
model = torch.nn.Linear(1000, {width}, bias=False)
loader = torch.utils.data.DataLoader(torch.randn(100_000, 10), batch_size=4)
run = paceline.init()
model, optimizer, loader = run.wrap(model, torch.optim.AdamW(model.parameters()), loader)
steps = open(f"{{sys.argv[1].removeprefix('at:')}}/steps-{{os.uname().nodename[-1]}}", "a", buffering=1)
for inputs in loader:
    time.sleep({batch_s})
    optimizer.zero_grad()
    (model(inputs.repeat(1, 100)) - inputs[:, :1]).square().mean().backward()
    optimizer.step()
    steps.write(f"{{time.time()}} {{run.step}}\\n")
"""
_MIN_WINDOW_STEPS = 3  # at sync, the hosts regroup after three steps


class Cost(NamedTuple):
    held_s: float  # the longest gap between two steps, beyond the longest undisturbed one
    step_s: float  # the mean of the undisturbed gaps


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--paces", default="sync,local:8,overlap:8+int4", help="each PACE or PACE+CODEC")
    parser.add_argument("--rounds", type=positive(int), default=3, help="joins and departures (default 3)")
    parser.add_argument("--machines", type=int, choices=range(2, 10), default=3, help="with the added one (default 3)")
    parser.add_argument("--megabytes", type=positive(float), default=4.0, help="of the model (default 4)")
    parser.add_argument("--rate", default="16mbit", help="of each machine's link (default 16mbit)")
    parser.add_argument("--batch-ms", type=positive(int), default=250, help="a batch's time (default 250)")
    options = parser.parse_args(argv)
    if why := unavailable_reason():
        print(f"error: {why}", file=sys.stderr)
        return 2
    print("| pace | a machine | holds the others, s | undisturbed step, s |")
    print("|---|---|---|---|")
    for pace in options.paces.split(","):
        with (
            tempfile.TemporaryDirectory(prefix="joins-") as name,
            start_machines(options.machines, Path(name)) as hosts,
        ):
            costs = _measure_rounds(hosts, pace, options)
        for event, rounds in (("comes", costs[::2]), ("leaves", costs[1::2])):
            cells = (spread([*column]) for column in zip(*rounds, strict=True))
            texts = (f"{cell.median:.1f} ({cell.min:.1f} to {cell.max:.1f})" for cell in cells)
            print(f"| `{pace}` | {event} | {' | '.join(texts)} |", flush=True)
    return 0


def _measure_rounds(machines: Machines, pace_and_codec: str, options: argparse.Namespace) -> list[Cost]:
    """Returns the costs of joins and departures in turns."""
    pace, _, codec = pace_and_codec.partition("+")
    window_steps = max(parse_pace(pace).local_steps, _MIN_WINDOW_STEPS)
    names = ["localhost", *(host.address for host in machines.hosts[1:])]
    machines.reads_output = False
    machines.write("train.py", _SCRIPT.format(width=round(250 * options.megabytes), batch_s=options.batch_ms / 1000))
    for host in machines.hosts:
        host.slow(options.rate)
    flags = ["--hosts", ",".join(names[:-1]), "--port", str(OPEN_PORT), "--pace", pace, "--checkpoint-every", "30m"]
    flags += ["--max-workers", str(len(names)), "--codec", codec or "none"]
    machines.paceline(0, "run", *flags, "train.py", f"at:{machines.shared_directory}")
    machines.await_steps(0, count=window_steps + 1)
    return [_measure_change(machines, hosts, window_steps) for hosts in [names, names[:-1]] * options.rounds]


def _measure_change(machines: Machines, names: Sequence[str], window_steps: int) -> Cost:
    others = range(len(machines.hosts) - 1)
    starts = [len(machines.steps(machine)) - 1 for machine in others]
    scaled = machines.paceline(0, "scale", "--hosts", ",".join(names)).end()
    if scaled.code:
        raise SystemExit(f"error: paceline scale has failed:\n{scaled.err}\n{machines.report()}")
    machines.await_steps(*range(len(names)), count=1)
    machines.await_steps(0, count=window_steps + _MIN_WINDOW_STEPS)
    stops = [len(machines.steps(machine)) - 1 for machine in others]
    machines.await_steps(*others, count=window_steps)
    costs = []
    for machine, start, stop in zip(others, starts, stops, strict=True):
        gaps_s = [after - before for (before, _), (after, _) in pairwise(machines.steps(machine))]
        disturbed, undisturbed = gaps_s[start:stop], gaps_s[stop : stop + window_steps]
        costs.append(Cost(max(disturbed) - max(undisturbed), sum(undisturbed) / window_steps))
    return max(costs)


if __name__ == "__main__":
    sys.exit(main())
