"""What does a model that is spread over two processes gain, next to one process and to torch's own pipelining?

    python -m benchmarks.layouts
    python -m benchmarks.layouts --jobs gpt --ways one_best,1f1b,pipeline --rounds 15

Slices of all ways are interleaved, as in ``one_host``. The job's batch is the global batch, so two workers get half of
it each. Rates are samples a second, as ratios to one process with one thread, and to torch's 1F1B, in the same round. A
slice is repeated if other programs took more than a twentieth of the cores meanwhile. Memory is the most that a way's
processes had during another slice: proportional set size without pages of files, of those that train and of all, with
paceline's launcher.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness.cores import QUIET, cores_apart
from benchmarks.harness.option_types import names, positive
from benchmarks.harness.quiet_slice import take_slice
from benchmarks.harness.rounds import ratios, spread
from benchmarks.harness.teams import Team, TeamError
from benchmarks.workloads.jobs import JOBS, find_job
from benchmarks.workloads.rivals import WAYS

_ONE, _RIVAL = "one_best", "1f1b"
_MEASURED = (_ONE, "threads", "sync", _RIVAL, "gpipe", "pipeline")


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--jobs", type=names(JOBS), default=["gpt", "mlp10m"], help=f"of {','.join(JOBS)}")
    parser.add_argument("--ways", type=names(WAYS), default=list(_MEASURED), help=f"of {','.join(WAYS)}")
    parser.add_argument("--rounds", type=positive(int), default=9, help="slices of each way (default 9)")
    parser.add_argument("--seconds", type=positive(float), default=1.0, help="of a slice (default 1)")
    options = parser.parse_args(argv)
    cores = cores_apart()
    os.sched_setaffinity(0, cores)
    ways = list(dict.fromkeys([_ONE, _RIVAL, *options.ways]))
    try:
        for job in options.jobs:
            print(f"\n{job}: {find_job(job).description}")
            _measure(job, ways, options.rounds, options.seconds, cores)
    except TeamError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


def _measure(job: str, ways: list[str], rounds: int, seconds: float, cores: list[int]) -> None:
    """Prints a table. Raises TeamError."""
    rates: dict[str, list[float]] = {way: [] for way in ways}
    jobs = {way: WAYS[way].job_at(job, JOBS[job].samples) for way in ways}
    disturbed = 0
    with tempfile.TemporaryDirectory(prefix="layouts-") as directory, ExitStack() as stack:
        teams = [stack.enter_context(Team(WAYS[way], jobs[way].name, Path(directory))) for way in ways]
        for team in teams:
            team.ready()
            team.warm_up(seconds)
        for number in range(rounds):
            first = number % len(teams)
            for team in teams[first:] + teams[:first]:
                rate, others = take_slice(team, seconds, cores)
                rates[team.way.name].append(rate * jobs[team.way.name].samples)
                disturbed += others > QUIET
        memory = {team.way.name: team.peak_mb(seconds) for team in teams}
    print(f"{'':44}{'samples/s':>10}{'x one process':>26}{'x 1F1B':>26}{'training, MB':>14}{'all':>6}")
    for way, own in rates.items():
        line = f"{way:10}{WAYS[way].description:34}{spread(own).median:10,.0f}"
        for base in (_ONE, _RIVAL):
            ratio = spread(ratios(own, rates[base]))
            line += f"{f'{ratio.median:.2f} ({ratio.min:.2f} to {ratio.max:.2f})':>26}"
        print(f"{line}{memory[way][0]:14,.0f}{memory[way][1]:6,.0f}", flush=True)
    if disturbed:
        print(f"other programs disturbed {disturbed} of {rounds * len(teams)} slices")


if __name__ == "__main__":
    sys.exit(main())
