"""``paceline simulate``: estimates the speed with many workers from step times measured with a few workers."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import product

from paceline.cli.parsing.options import Flags, runs_root_directory
from paceline.cli.planning.compare import DEFAULT_PACES, parse_option_list
from paceline.cli.planning.scaling_simulation import SimulatedCluster, SimulationResult, simulate_training
from paceline.cli.planning.step_timings import (
    MeasuredRun,
    latest_comparable_runs,
    read_measured_runs,
    suggested_measurement_command,
)
from paceline.cli.terminal import formatting
from paceline.cli.terminal.output import create_screen, print_json, print_table
from paceline.config import config_file
from paceline.errors import UsageError
from paceline.paces import MAX_WORKERS, Quorum
from paceline.report.run_directories import find_run, list_runs, read_run_parameter_count

DEFAULT_WORKER_COUNTS = "10,100,1000,10000"
MOST_WORKERS = 100_000
MAX_RELATIVE_ERROR = 0.2  # the simulated speed may differ from the measured speed by at most this fraction
INACCURACY_NOTE = "simulated speeds are more than 20 % off, so larger numbers cannot be trusted, and are not shown"
_BITS_BY_UNIT = {"mbit": 1e6, "gbit": 1e9}


def run_simulate(arguments: Sequence[str], flags: Flags) -> int:
    counts = parse_option_list("workers", flags.get("workers", DEFAULT_WORKER_COUNTS))
    paces = parse_option_list("pace", flags.get("pace", DEFAULT_PACES))
    if not all(1 <= count <= MOST_WORKERS for count in counts):
        raise UsageError(
            f"each number of workers must be 1 to {MOST_WORKERS:,}", options={"workers": DEFAULT_WORKER_COUNTS}
        )
    if any(isinstance(pace, Quorum) for pace in paces):
        raise UsageError("quorum cannot be simulated", options={"pace": DEFAULT_PACES})
    stragglers = _parse_straggler_option(flags.get("slow", "0%:1x"))
    bytes_per_s = _parse_bandwidth(flags.get("rate", "10gbit"))
    directory = runs_root_directory(flags)
    named_runs = [find_run(directory, name) for name in arguments]
    runs = read_measured_runs(named_runs or latest_comparable_runs(list_runs(directory)) or [find_run(directory, None)])
    base = max((run for run in runs if run.step_trace), key=lambda run: run.cluster.workers)
    assert base.step_trace is not None

    checks = [
        (
            run.files.name,
            run.cluster.workers,
            run.samples_per_s,
            simulate_training(base.step_trace, run.pace, run.cluster)[0],
        )
        for run in runs
    ]
    relative_errors = [simulated / measured - 1 for _, _, measured, simulated in checks]
    is_trusted = max(map(abs, relative_errors)) <= MAX_RELATIVE_ERROR
    transfer_s = 4 * read_run_parameter_count(base.files.directory) / bytes_per_s
    results = [
        (str(pace), count, *simulate_training(base.step_trace, pace, SimulatedCluster(count, transfer_s, *stragglers)))
        for pace, count in product(paces, counts)
        if is_trusted
    ]
    source = f"simulated from {formatting.count_with_plural_noun(base.cluster.workers, 'measured worker')}"
    notes = _simulation_caveats(runs, max(counts)) if is_trusted else [INACCURACY_NOTE]
    if "json" in flags:
        keys = ("run", "workers", "measured_samples_per_s", "simulated_samples_per_s")
        rows = [dict(zip(("pace", "workers", *SimulationResult._fields), row, strict=True)) for row in results]
        check_rows = [dict(zip(keys, check, strict=True)) for check in checks]
        print_json({"source": source, "checks": check_rows, "trusted": is_trusted, "simulated": rows, "notes": notes})
        return 0
    screen = create_screen()
    rate = formatting.format_rate
    percent = formatting.format_percent
    check_cells = [
        (name, str(workers), rate(measured), rate(simulated), f"{100 * error:+.0f} %")
        for (name, workers, measured, simulated), error in zip(checks, relative_errors, strict=True)
    ]
    print_table(screen, ("run", "workers", "measured samples/s", "simulated", "difference"), check_cells, num_numeric=4)
    if results:
        screen.print(f"\n{source}, each on a machine of its own:")
        headers = ("pace", "workers", "samples/s", "efficiency", "lost to stragglers", "lost to links")
        cells = [
            (pace, f"{count:,}", rate(speed), *map(percent, fractions)) for pace, count, speed, *fractions in results
        ]
        print_table(screen, headers, cells, num_numeric=5)
    for note in notes:
        screen.print(f"note    {note}", soft_wrap=True)
    return 0


def _simulation_caveats(runs: Sequence[MeasuredRun], max_workers: int) -> list[str]:
    notes = ["these are speeds only: with more workers, the loss falls less for each sample"]
    if max_workers > MAX_WORKERS:
        notes.append(f"this version runs at most {MAX_WORKERS} workers")
    if len({run.cluster.workers for run in runs}) == 1:
        command = suggested_measurement_command(config_file.load_config(runs[0].files.directory / "config.toml"))
        notes.append(f"checked with one number of workers only; to measure others: {command}")
    return notes


def _parse_straggler_option(text: str) -> tuple[float, float]:
    """Parses a straggler setting into (fraction of workers, slowdown): ``2%:3x`` -> (0.02, 3.0). Raises UsageError."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)%:(\d+(?:\.\d+)?)x?", text.strip())
    percent, slowdown = map(float, match.groups()) if match else (-1.0, 0.0)
    if not (0 <= percent <= 100 and 1 <= slowdown <= 1000):
        what = f"--slow is {text!r}; it must be a fraction of the workers, and how many times slower they are"
        raise UsageError(what, options={"slow": "2%:3x"})
    return percent / 100, slowdown


def _parse_bandwidth(text: str) -> float:
    """Converts a bandwidth such as ``10gbit`` to bytes per second. Raises UsageError."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([mg]bit)", text.strip().lower())
    if match is None or not float(match[1]):
        raise UsageError(f"--rate is {text!r}; it must be a speed in mbit or gbit", options={"rate": "10gbit"})
    return float(match[1]) * _BITS_BY_UNIT[match[2]] / 8
