"""How much memory does a run on one machine take, beside DDP, ZeRO and FSDP2?

    python -m benchmarks.memory
    python -m benchmarks.memory --millions 25 --workers 4 --rows ddp,sync,unchanged --rounds 1

Memory is the peak of anonymous and shared memory of all processes, each page once, from the launcher's start to its
end. The unit M is the bytes of the model's parameters. Each round starts every row once, one at a time, and all rows
have the same global batch. Figures are medians, with the lowest and the highest.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shlex
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median

from benchmarks.harness.option_types import names, positive
from benchmarks.harness.peak_memory import sample_memory

_ROOT = Path(__file__).resolve().parent.parent
# row: the script in workloads/large_mlp.py, and paceline's pace. torchrun starts the rows without a pace.
ROWS = {
    "ddp": ("ddp", ""),
    "ddp-view": ("view", ""),  # with gradient_as_bucket_view
    "zero": ("zero", ""),
    "fsdp2": ("fsdp2", ""),
    "sync": ("wrap", "sync"),
    "quorum": ("wrap", "quorum:{all_but_one}"),
    "bounded": ("wrap", "bounded:2"),
    "async": ("wrap", "async"),
    "local": ("wrap", "local:2"),
    "overlap": ("wrap", "overlap:2"),
    "unchanged": ("ddp", "sync"),
    "unchanged-local": ("ddp", "local:2"),
    "unchanged-overlap": ("ddp", "overlap:2"),
    "ddp-grad": ("ddp", ""),  # reads p.grad in each step
    "unchanged-grad": ("ddp", "sync"),
}
_NUM_LAYERS = 24
_WARM_UP_STEPS = 2  # the first makes the optimizer's state, and DDP rebuilds its buckets in the second
_TIMEOUT_S = 600.0


@dataclass(frozen=True)
class Measurement:
    row: str
    millions: int
    workers: int
    peaks_m: Sequence[float]  # until the warm-up's end, in the timed steps, and after them
    step_s: float


def main(argv: Sequence[str] | None = None) -> int:
    options = _parse_options(argv)
    lines = options.results.read_text().splitlines() if options.results.exists() else []
    results = [Measurement(**json.loads(line)) for line in lines]
    has_failed = False
    for number, millions, workers in itertools.product(range(options.rounds), options.millions, options.workers):
        first = number % len(options.rows)
        for row in options.rows[first:] + options.rows[:first]:
            if len(_select(results, row, millions, workers)) > number:
                continue
            print(f"{row}, {millions} million, {workers} workers:", end=" ", file=sys.stderr, flush=True)
            try:
                result = measure(row, millions, workers, options)
            except RuntimeError as error:
                print(error, file=sys.stderr)
                has_failed = True
                continue
            peaks = "start {:.1f} M, steps {:.1f} M, end {:.1f} M".format(*result.peaks_m)
            print(f"{peaks}; {result.step_s:.2f} s a step", file=sys.stderr)
            results.append(result)
            with options.results.open("a") as file:
                print(json.dumps(asdict(result)), file=file)
    for millions, workers in itertools.product(options.millions, options.workers):
        _print_table(results, options.rows, millions, workers)
    return int(has_failed)


def _parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    def numbers(text: str) -> list[float]:
        return [positive(int)(number) for number in text.split(",")]

    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rows", type=names(ROWS), default=list(ROWS), help=f"of {','.join(ROWS)}")
    parser.add_argument("--millions", type=numbers, default=[10, 100], help="of parameters (default 10,100)")
    parser.add_argument("--workers", type=numbers, default=[2, 4], help="default 2,4")
    parser.add_argument("--rounds", type=positive(int), default=3, help="runs of each row (default 3)")
    parser.add_argument("--steps", type=positive(int), default=4, help="timed steps, after 2 others (default 4)")
    parser.add_argument("--batch", type=positive(int), default=16, help="the global batch (default 16)")
    parser.add_argument("--flags", type=shlex.split, default=[], help="for paceline, as '--checkpoint-every 3'")
    parser.add_argument(
        "--results",
        type=Path,
        default=Path(os.devnull),
        metavar="FILE",
        help="keeps the runs, and skips those that it has; take a new file for other --steps, --batch or --flags",
    )
    options = parser.parse_args(argv)
    if any(options.batch % workers for workers in options.workers):
        parser.error("--batch must be a multiple of each number of --workers")
    return options


def measure(row: str, millions: int, workers: int, options: argparse.Namespace) -> Measurement:
    """Runs one row once. Raises RuntimeError if the run fails."""
    script, pace = ROWS[row]
    if pace:
        launcher = ["paceline", "run", "--script-kind", "wrap" if script == "wrap" else "ddp"]
        launcher += ["--pace", pace.format(all_but_one=max(workers - 1, 1))]
        launcher += ["--checkpoint-every", "1h", *options.flags]  # the rivals save no checkpoint
    else:
        launcher = ["torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    arguments = script, _width(millions), _WARM_UP_STEPS + options.steps, options.batch
    command = [sys.executable, "-m", *launcher, "--nproc-per-node", str(workers)]
    file = "large_mlp_with_norm.py" if row.endswith("-grad") else "large_mlp.py"
    command += map(str, (_ROOT / "benchmarks/workloads" / file, *arguments))
    environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "CUDA_VISIBLE_DEVICES": ""}
    environment["PYTHONPATH"] = str(_ROOT)
    with tempfile.TemporaryDirectory(prefix="memory-") as directory:
        samples = sample_memory(command, Path(directory), environment, _TIMEOUT_S)
        ends_s = sorted(end for path in Path(directory).glob("steps-*.json") for end in json.loads(path.read_text()))
    # Counts the batches of all workers together, since some paces let one worker take more of them.
    start_s, *timed_s = ends_s[_WARM_UP_STEPS * workers - 1 :]
    peaks_m = [
        max((size for time_s, size in samples if since_s <= time_s < until_s), default=0) / _model_bytes(millions)
        for since_s, until_s in itertools.pairwise((0, start_s, timed_s[-1], float("inf")))
    ]
    return Measurement(row, millions, workers, peaks_m, (timed_s[-1] - start_s) / len(timed_s) * workers)


def _width(millions: int) -> int:
    return int(round((millions * 1e6 / _NUM_LAYERS) ** 0.5 / 16) * 16)


def _model_bytes(millions: int) -> int:
    return 4 * _NUM_LAYERS * _width(millions) * (_width(millions) + 1)


def _select(results: Sequence[Measurement], row: str, millions: int, workers: int) -> list[Measurement]:
    return [result for result in results if (result.row, result.millions, result.workers) == (row, millions, workers)]


def _print_table(results: Sequence[Measurement], rows: Sequence[str], millions: int, workers: int) -> None:
    print(f"\n{millions} million parameters (M = {_model_bytes(millions) / 1e6:.0f} MB), {workers} workers")
    print(f"{'':18}{'runs':>4}{'peak, M':>22}{'step, ms':>22}{'speed, x DDP':>22}")
    for row in rows:
        runs = _select(results, row, millions, workers)
        rivals = _select(results, "ddp-grad" if row == "unchanged-grad" else "ddp", millions, workers)
        peak = _format_spread([max(run.peaks_m) for run in runs], 1)
        step = _format_spread([1000 * run.step_s for run in runs], 0)
        speed = _format_spread([rival.step_s / run.step_s for run, rival in zip(runs, rivals, strict=False)], 2)
        print(f"{row:18}{len(runs):4}{peak:>22}{step:>22}{speed:>22}")


def _format_spread(values: Sequence[float], digits: int) -> str:
    if len(values) < 2:
        return f"{values[0]:.{digits}f}" if values else "-"
    return f"{median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


if __name__ == "__main__":
    sys.exit(main())
