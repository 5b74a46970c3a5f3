"""How much faster than one process is training with two workers, on the same two cores?

    python -m benchmarks.one_host
    python -m benchmarks.one_host --jobs mlp,gpt --rows ddp,sync --rounds 3 --picture speedup.png --json

For every job, every way of training has its processes started once. They sleep while another way is measured. A round
gives each way a slice of a second or two, one after the other, so that what disturbs the machine for a while falls
on all alike, and every figure is a ratio of two slices of one round. Reported are the ratios' median, lower
quartile and range over the rounds.

Every way has the same global batch: a job's batch for each of two workers, or twice that for one process. The baseline
is one process with two threads, tuned as paceline's workers are: its optimizer is fused where torch can fuse it, and it
keeps its freed memory. The limit is two such processes with a thread each that only compute gradients. Every way with
two workers does that work, and also exchanges and applies the gradients. Two processes that step their optimizers are
no limit: workers that share one update do half of that work each.

Every other process has one thread; all of them together have two cores. Rates count both workers' samples.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from importlib.metadata import version
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from benchmarks.harness.cores import NUM_CORES, QUIET, cores_apart, worked_s
from benchmarks.harness.option_types import names, positive
from benchmarks.harness.rounds import Spread, comparison_lines, ratios, spread
from benchmarks.harness.teams import Team, TeamError
from benchmarks.workloads.jobs import JOBS
from benchmarks.workloads.rivals import WAYS

_BASELINE, _LIMIT, _RIVALS = "threads", "limit", ("ddp", "ddp_best")
_MEASURED = (
    "ddp",
    "ddp_fused",
    "ddp_best",
    "rpc",
    "ray",
    "sync",
    "sync_server",
    "bounded",
    "async",
    "async_server",
)
_COLUMNS = 3  # of panels in a picture
_JOBS_IN_PICTURE = {
    "mlp": "MLP 2.7 MB",
    "mlp10m": "MLP 40 MB",
    "cnn": "CNN 0.4 MB",
    "recommender": "recommender 64 MB, dense",
    "sparse": "recommender 64 MB, sparse",
    "clicks": "the same, few items are popular",
    "adagrad": "recommender, sparse, Adagrad",
    "gpt": "GPT 13 MB",
}
_WAYS_IN_PICTURE = {
    "ddp": "DDP",
    "ddp_fused": "DDP, fused optimizer",
    "ddp_best": "DDP, well tuned",
    "sync_loader": "paceline sync, wrapped loader",
    "rpc": "torch.distributed.rpc",
    "ray": "Ray",
}
_INK, _GREY, _PACELINE_BLUE = "#22272e", "#7a828c", "#1f5fa8"


@dataclass(frozen=True)
class Row:
    """One way on one job. ``ratios`` are to the slices of the baseline, the limit and each rival in the same round.

    Memory is proportional set size without pages of files, of the workers and of all the way's processes.
    """

    samples_per_s: list[float]
    ratios: dict[str, Spread]
    workers_mb: float
    all_mb: float


@dataclass(frozen=True)
class Table:
    """One job. ``others`` is the share of the cores that other programs took while it was measured."""

    parameters_mb: float
    others: float
    rows: dict[str, Row]


def main(argv: Sequence[str] | None = None) -> int:
    options = _parse(argv)
    cores = cores_apart()
    if len(cores) < NUM_CORES:
        print(f"error: {len(cores)} core is available; the benchmark needs {NUM_CORES}", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up then, too
    os.sched_setaffinity(0, cores)  # what is started from here on inherits it
    machine = {
        "cpu": _cpu(),
        "cores": cores,
        "kernel": platform.release(),
        "python": platform.python_version(),
        "torch": version("torch"),
        "rounds": options.rounds,
        "seconds": options.seconds,
    }
    print(", ".join(f"{name} {value}" for name, value in machine.items()))
    results: dict[str, Table] = {}
    try:
        for job in options.jobs:
            # If the job has no fused optimizer, skips the rows that differ from another only by fusing.
            rows = [row for row in options.rows if JOBS[job].can_fuse or WAYS[row].keeps or not WAYS[row].fused]
            table = results[job] = _measure(job, rows, options.rounds, options.seconds, cores)
            print(f"\n{job}: {JOBS[job].description}; {table.parameters_mb:.1f} MB of parameters")
            print(f"every way has a global batch of {_global_batch(job)}")
            print("\n".join(_lines(table.rows)), flush=True)
            if table.others > QUIET:
                print(f"not to be trusted: other programs took {table.others:.0%} of the cores", flush=True)
    except TeamError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    if options.picture:
        _draw(results, options.picture)
        print(f"\npicture {options.picture}")
    if options.json:
        print(json.dumps({"machine": machine, "jobs": {job: asdict(table) for job, table in results.items()}}))
    return 0


def _parse(argv: Sequence[str] | None) -> Any:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    float32_jobs = [job for job in JOBS if job != "mlp16"]
    parser.add_argument("--jobs", type=names(JOBS), default=float32_jobs, help=f"of {','.join(JOBS)}")
    parser.add_argument("--rows", type=names(WAYS), default=list(_MEASURED), help=f"ways, of {','.join(WAYS)}")
    parser.add_argument("--rounds", type=positive(int), default=7, help="slices of each way (default 7)")
    parser.add_argument("--seconds", type=positive(float), default=1.5, help="of a slice (default 1.5)")
    parser.add_argument("--picture", type=Path, metavar="FILE", help="draw the speedups over one process")
    parser.add_argument("--json", action="store_true", help="everything as one JSON object in the last line")
    options = parser.parse_args(argv)
    # The single-process baseline and the upper limit are always measured: the table has ratios to both.
    options.rows = [way for way in WAYS if way in options.rows or way in (_BASELINE, _LIMIT)]
    for way in [way for way in options.rows if WAYS[way].missing()]:
        print(f"{way} is left out: pip install {WAYS[way].missing()}", file=sys.stderr)
        options.rows.remove(way)
    return options


def _global_batch(job: str) -> int:
    return NUM_CORES * JOBS[job].samples


def _measure(job: str, ways: list[str], rounds: int, seconds: float, cores: list[int]) -> Table:
    """Raises TeamError."""
    rates: dict[str, list[float]] = {way: [] for way in ways}
    jobs = {way: WAYS[way].job_at(job, _global_batch(job)) for way in ways}
    with tempfile.TemporaryDirectory(prefix="one-host-") as directory, ExitStack() as stack:
        _progress(f"{job}: starting {len(ways)} ways")
        teams = [stack.enter_context(Team(WAYS[way], jobs[way].name, Path(directory))) for way in ways]
        for team in teams:
            team.ready()
        for team in teams:
            _progress(f"{job}: warming up {team.way.name}")
            team.warm_up(seconds)
        begun = (time.monotonic(), worked_s(cores), sum(team.cpu_s() for team in teams))
        for number in range(rounds):
            _progress(f"{job}: round {number + 1} of {rounds}")
            # Each round begins with another way, so that none is always behind the same one.
            first = number % len(teams)
            for team in teams[first:] + teams[:first]:
                rates[team.way.name].append(team.slice(seconds) * jobs[team.way.name].samples)
        ended = (time.monotonic(), worked_s(cores), sum(team.cpu_s() for team in teams))
        took_s, busy_s, benchmark_s = (after - before for before, after in zip(begun, ended, strict=True))
        _progress("")
        bases = [way for way in (_BASELINE, _LIMIT, *_RIVALS) if way in rates]
        rows = {}
        for team in teams:
            own = rates[team.way.name]
            to_bases = {base: spread(ratios(own, rates[base])) for base in bases}
            rows[team.way.name] = Row([round(rate, 2) for rate in own], to_bases, *team.memory_mb())
        others = max(round((busy_s - benchmark_s) / (took_s * len(cores)), 4), 0.0)
        return Table(teams[0].parameter_bytes / 1e6, others, rows)


def _lines(rows: dict[str, Row]) -> list[str]:
    lines = [
        f"{'':47}{'samples/s':>11}{'x one process':>15}{'':14}{'% of':>7}"
        f"{'x ddp':>14}{'x ddp_best':>14}{'memory, MB':>14}",
        f"{'':47}{'median':>11}{'median':>9}{'lower':>6}{'range':>14}{'limit':>7}"
        f"{'median':>8}{'lower':>6}{'median':>8}{'lower':>6}{'workers':>8}{'all':>6}",
    ]
    for way, row in rows.items():
        speedup = row.ratios[_BASELINE]
        line = f"{way:14}{WAYS[way].description:33}{median(row.samples_per_s):11,.0f}"
        line += f"{speedup.median:9.2f}{speedup.lower_quartile:6.2f}{f'{speedup.min:.2f}..{speedup.max:.2f}':>14}"
        line += f"{row.ratios[_LIMIT].median:7.0%}"
        for rival in _RIVALS:
            ratio = row.ratios.get(rival)
            line += f"{ratio.median:8.2f}{ratio.lower_quartile:6.2f}" if ratio else f"{'-':>8}{'-':>6}"
        lines.append(f"{line}{row.workers_mb:8,.0f}{row.all_mb:6,.0f}")
    if {"sync", "sync_bare"} <= rows.keys():
        kept = sorted(ratios(rows["sync"].samples_per_s, rows["sync_bare"].samples_per_s))
        low, middle, high = quantiles(kept, n=4, method="inclusive") if len(kept) > 1 else kept * 3
        lines.append(f"saving what a step overwrites costs {1 - middle:.1%} of it ({1 - high:.1%} to {1 - low:.1%})")
    return (
        lines
        + comparison_lines(rows, "sync", ("threads", "ddp_best"))
        + comparison_lines(rows, "sync_loader", ("threads",))
        + comparison_lines(rows, "sync_unmapped", ("sync",))
        + comparison_lines(rows, "sync_batches", ("sync", "sync_loader"))
    )


def _draw(results: dict[str, Table], path: Path) -> None:
    """A panel for each job: each way's median speedup over one process, and a line from its lowest to its highest."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure
    from matplotlib.layout_engine import ConstrainedLayoutEngine

    ways = [
        way for way in WAYS if way not in (_BASELINE, _LIMIT) and any(way in table.rows for table in results.values())
    ]
    columns = min(len(results), _COLUMNS)
    lines = -(-len(results) // columns)
    size = (max(2.2 + 3.4 * columns, 7.5), 0.7 + (0.6 + 0.26 * len(ways)) * lines)
    figure = Figure(figsize=size, dpi=144, layout=ConstrainedLayoutEngine(wspace=0.05, hspace=0.03))
    FigureCanvasAgg(figure)
    panels = figure.subplots(lines, columns, sharey=True, squeeze=False).flatten()
    for axes in panels[len(results) :]:
        axes.set_visible(False)
    for axes, (job, table) in zip(panels, results.items(), strict=False):
        rows = table.rows
        for place, way in enumerate(ways):
            if way not in rows:
                continue
            speedup, color = rows[way].ratios[_BASELINE], _PACELINE_BLUE if WAYS[way].kind == "paceline" else _GREY
            axes.plot([speedup.min, speedup.max], [place, place], color=color, linewidth=1.5)
            axes.plot(speedup.median, place, "o", color=color, markersize=6)
            # The medians stand in a column of their own, where no line crosses them.
            at = axes.get_yaxis_transform()
            axes.text(
                1.13, place, f"{speedup.median:.2f}", transform=at, ha="right", va="center", fontsize=8, color=_INK
            )
        right = 1.08 * max(row.ratios[_BASELINE].max for row in rows.values())
        limit = rows[_LIMIT].ratios[_BASELINE].median
        axes.axvline(1, color=_INK, linewidth=0.8, linestyle=":")
        axes.axvline(limit, color=_GREY, linewidth=0.8)
        axes.axvspan(limit, right, color=_GREY, alpha=0.15, linewidth=0)
        axes.set_title(_JOBS_IN_PICTURE.get(job, job), loc="left", fontsize=10, color=_INK)
        axes.set_xlim(0, right)
        axes.set_yticks(range(len(ways)), labels=[_WAYS_IN_PICTURE.get(way, WAYS[way].description) for way in ways])
        axes.set_ylim(len(ways) - 0.5, -0.6)
        axes.spines[["top", "right"]].set_visible(False)
        axes.spines[["left", "bottom"]].set_color(_GREY)
        axes.tick_params(colors=_GREY, labelcolor=_INK, labelsize=9)
    title = (
        "Speedup over one process with two threads and the same global batch (dotted)\n"
        "shaded: beyond the limit, two processes that only compute gradients\n"
        "dot: median; line: slowest to fastest round; blue: paceline"
    )
    figure.suptitle(title, fontsize=11, color=_INK)
    figure.savefig(path)


def _cpu() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _progress(text: str) -> None:
    if sys.stderr.isatty():
        print(f"\r\033[K{text}", end="", file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
