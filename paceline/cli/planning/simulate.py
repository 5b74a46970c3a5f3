"""``paceline simulate``: estimates the speed with many workers from step times measured with a few workers."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import product

from paceline import config_file
from paceline.cli.parsing.options import Flags, run_directory
from paceline.cli.planning.compare import PACES, listed
from paceline.cli.planning.scaling_simulation import Cluster, Simulated, simulate
from paceline.cli.planning.step_timings import MeasuredRun, measuring, newest_alike, read_measured
from paceline.cli.terminal import formatting
from paceline.cli.terminal.output import print_json, print_table, screen
from paceline.errors import UsageError
from paceline.paces import MAX_WORKERS, Quorum
from paceline.report.run_directories import count_parameters, find_run, list_runs

WORKERS = "10,100,1000,10000"
MOST_WORKERS = 100_000
FARTHEST = 0.2  # the simulated speed may differ from the measured speed by at most this fraction
NOT_TRUSTED = "simulated speeds are more than 20 % off, so larger numbers cannot be trusted, and are not shown"
_BITS = {"mbit": 1e6, "gbit": 1e9}


def run_simulate(arguments: Sequence[str], flags: Flags) -> int:
    counts, paces = listed("workers", flags.get("workers", WORKERS)), listed("pace", flags.get("pace", PACES))
    if not all(1 <= count <= MOST_WORKERS for count in counts):
        raise UsageError(f"each number of workers must be 1 to {MOST_WORKERS:,}", options={"workers": WORKERS})
    if any(isinstance(pace, Quorum) for pace in paces):
        raise UsageError("quorum cannot be simulated", options={"pace": PACES})
    slow, bytes_per_s = _slow(flags.get("slow", "0%:1x")), _bytes_per_s(flags.get("rate", "10gbit"))
    directory = run_directory(flags)
    named = [find_run(directory, name) for name in arguments]
    runs = read_measured(named or newest_alike(list_runs(directory)) or [find_run(directory, None)])
    base = max((run for run in runs if run.steps), key=lambda run: run.cluster.workers)
    assert base.steps is not None

    checks = [
        (run.files.name, run.cluster.workers, run.samples_per_s, simulate(base.steps, run.pace, run.cluster)[0])
        for run in runs
    ]
    off = [simulated / measured - 1 for _, _, measured, simulated in checks]
    is_trusted = max(map(abs, off)) <= FARTHEST
    link_s = 4 * count_parameters(base.files.directory) / bytes_per_s
    found = [
        (str(pace), count, *simulate(base.steps, pace, Cluster(count, link_s, *slow)))
        for pace, count in product(paces, counts)
        if is_trusted
    ]
    source = f"simulated from {formatting.plural(base.cluster.workers, 'measured worker')}"
    notes = _notes(runs, max(counts)) if is_trusted else [NOT_TRUSTED]
    if "json" in flags:
        keys = ("run", "workers", "measured_samples_per_s", "simulated_samples_per_s")
        rows = [dict(zip(("pace", "workers", *Simulated._fields), row, strict=True)) for row in found]
        checked = [dict(zip(keys, check, strict=True)) for check in checks]
        print_json({"source": source, "checks": checked, "trusted": is_trusted, "simulated": rows, "notes": notes})
        return 0
    ours, rate, percent = screen(), formatting.rate, formatting.percent
    compared = [
        (name, str(workers), rate(measured), rate(simulated), f"{100 * part:+.0f} %")
        for (name, workers, measured, simulated), part in zip(checks, off, strict=True)
    ]
    print_table(ours, ("run", "workers", "measured samples/s", "simulated", "difference"), compared, numbers=4)
    if found:
        ours.print(f"\n{source}, each on a machine of its own:")
        heads = ("pace", "workers", "samples/s", "efficiency", "lost to stragglers", "lost to links")
        cells = [(pace, f"{count:,}", rate(speed), *map(percent, parts)) for pace, count, speed, *parts in found]
        print_table(ours, heads, cells, numbers=5)
    for note in notes:
        ours.print(f"note    {note}", soft_wrap=True)
    return 0


def _notes(runs: Sequence[MeasuredRun], most: int) -> list[str]:
    told = ["these are speeds only: with more workers, the loss falls less for each sample"]
    if most > MAX_WORKERS:
        told.append(f"this version runs at most {MAX_WORKERS} workers")
    if len({run.cluster.workers for run in runs}) == 1:
        command = measuring(config_file.load(runs[0].files.directory / "config.toml"))
        told.append(f"checked with one number of workers only; to measure others: {command}")
    return told


def _slow(text: str) -> tuple[float, float]:
    """Parses a straggler setting into (fraction of workers, slowdown): ``2%:3x`` -> (0.02, 3.0). Raises UsageError."""
    found = re.fullmatch(r"(\d+(?:\.\d+)?)%:(\d+(?:\.\d+)?)x?", text.strip())
    share, times = map(float, found.groups()) if found else (-1.0, 0.0)
    if not (0 <= share <= 100 and 1 <= times <= 1000):
        what = f"--slow is {text!r}; it must be a share of the workers, and how many times slower they are"
        raise UsageError(what, options={"slow": "2%:3x"})
    return share / 100, times


def _bytes_per_s(text: str) -> float:
    """Converts a bandwidth such as ``10gbit`` to bytes per second. Raises UsageError."""
    found = re.fullmatch(r"(\d+(?:\.\d+)?)([mg]bit)", text.strip().lower())
    if found is None or not float(found[1]):
        raise UsageError(f"--rate is {text!r}; it must be a speed in mbit or gbit", options={"rate": "10gbit"})
    return float(found[1]) * _BITS[found[2]] / 8
