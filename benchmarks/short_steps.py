"""Does a second machine speed up a run with ``--auto`` if steps are as short as a GPU's?

    python -m benchmarks.short_steps
    python -m benchmarks.short_steps --models mlp-6mb --rates 1gbit --rounds 1 --verbose

The hosts and the script are those of ``benchmarks.time_to_loss``. ``README.md`` has the method.
"""

from __future__ import annotations

import argparse
import sys
from collections import defaultdict
from collections.abc import Sequence
from itertools import product

from benchmarks.harness.cores import cores_apart
from benchmarks.harness.loss_report import format_range
from benchmarks.harness.option_types import names, positive, rates
from benchmarks.harness.trial_runner import TrialError, missing_requirement, prepare_environment
from benchmarks.harness.trials import Cluster, Method, Trial
from benchmarks.harness.watched_run import start_watched_run
from benchmarks.workloads.recipes import RECIPES

MODELS = ("mlp-1mb", "mlp-6mb", "mlp-19mb")
_JOB_S = 1800.0  # of the whole job on one machine; ``--auto`` decides by the time that is left
_ALONE_S = 5.0


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    if why := missing_requirement():
        print(f"error: {why}", file=sys.stderr)
        return 2
    prepare_environment()
    speedups_by_row = defaultdict[str, list[list[float]]](list)
    try:
        for seed, model in product(range(options.rounds), options.models):
            _, alone = measure(make_trial(options, model, 1, 0.0, seed), (1.0, _ALONE_S), options)
            for rate in options.rates:
                print(f"{(row := f'{model}, {rate / 1e6:g} Mbit/s')}:", flush=True)
                speeds = measure(make_trial(options, model, 2, rate, seed), (options.after, options.seconds), options)
                speedups_by_row[row].append([speed / alone for speed in speeds])
    except TrialError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    print(f"\n| two machines against one | in the first {options.after:g} s | afterwards |\n| --- | --- | --- |")
    for row, speedups in speedups_by_row.items():
        print(f"| {row} | {' | '.join(format_range(values, 2) for values in zip(*speedups, strict=True))} |")
    return 0


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("--models", type=names(RECIPES), default=list(MODELS), help=f"default {','.join(MODELS)}")
    add("--rates", type=rates, default="100mbit,1gbit", help="of the links (default %(default)s)")
    add("--batch-ms", type=positive(float), default=50, help="default %(default)s")
    add("--fixed-time", action="store_true", help="half a batch takes as long as a whole one")
    add("--after", type=positive(float), default=90, help="seconds that the run gets to choose (default 90)")
    add("--seconds", type=positive(float), default=10, help="of the measurement after that (default 10)")
    add("--rounds", type=positive(int), default=3, help="runs of each row (default 3)")
    add("--verbose", action="store_true", help="show paceline's output")
    return parser.parse_args(argv)


def make_trial(options: argparse.Namespace, model: str, num_hosts: int, bits_per_s: float, seed: int) -> Trial:
    recipe = RECIPES[model]
    batch_s = options.batch_ms / 1000
    cores = tuple(cores_apart())[:num_hosts]
    cluster = Cluster((1,) * num_hosts, batch_s, bits_per_s, cores=cores, has_fixed_batch_time=options.fixed_time)
    method = Method("paceline", (("auto", "1"),) if num_hosts > 1 else (("workers", "1"),))
    return Trial(model, method, cluster, round(_JOB_S / batch_s / num_hosts), recipe.batch_size, recipe.first_lr, seed)


def measure(trial: Trial, durations_s: Sequence[float], options: argparse.Namespace) -> list[float]:
    """Returns the samples a second in consecutive time spans from the first step on. Raises TrialError."""
    speeds = []
    with start_watched_run(trial) as run:
        run.wait_for_samples(1)
        start_s = run.read_steps()[0].time_s
        for duration_s in durations_s:
            speeds.append(sum(step.num_samples for step in run.wait_for_steps(start_s, duration_s)) / duration_s)
            start_s += duration_s
        run.print_output(is_verbose=options.verbose)
    return speeds


if __name__ == "__main__":
    sys.exit(main())
