"""How fast is a run with ``--auto`` a minute after one of four machines, or its link, has become slow?

    python -m benchmarks.slowdown                                      # 91 MB, 100 Mbit/s, steps of 3 s
    python -m benchmarks.slowdown --model transformer --batch-ms 300   # a small model, with links in proportion

The hosts and the script are those of ``benchmarks.time_to_loss``. ``README.md`` has the method.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from itertools import accumulate
from statistics import linear_regression

from msgspec.structs import replace

from benchmarks.harness.loss_comparison import model_all_reduce_bits
from benchmarks.harness.option_types import names, positive
from benchmarks.harness.shaped_links import shaped_links
from benchmarks.harness.trial_runner import TrialError, missing_requirement, prepare_environment
from benchmarks.harness.trials import SLOWDOWN_FILE, Cluster, Method, Trial
from benchmarks.harness.watched_run import start_watched_run
from benchmarks.workloads.recipes import RECIPES, count_parameters

FAULTS = ("link", "host")
TARGET = 0.95
_NUM_HOSTS = 4
_ALL_REDUCE_STEPS = 1.5 * 8 * 91e6 / 100e6 / 3.0  # of the real job, in float32
_LINK_FACTOR = 10
_HOST_FACTOR = 3
_WARMUP_STEPS = 8


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    if why := missing_requirement():
        print(f"error: {why}", file=sys.stderr)
        return 2
    count_parameters(options.model)  # downloads the model
    prepare_environment()
    try:
        alone = options.alone or measure(make_trial(options, _NUM_HOSTS - 1), "", options)
        print(f"three machines alone: {alone:.2f} samples/s", flush=True)
        for fault in options.faults:
            speed = measure(make_trial(options, _NUM_HOSTS), fault, options)
            print(f"slow {fault}: {speed:.2f} samples/s, {speed / alone:.2f} of that (target {TARGET})", flush=True)
    except TrialError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("--model", choices=list(RECIPES), default="minilm", help="default %(default)s")
    add("--faults", type=names(FAULTS), default=list(FAULTS), help=f"of {','.join(FAULTS)}")
    add("--batch-ms", type=positive(float), default=3000, help="default %(default)s")
    add("--after", type=positive(float), default=60, help="seconds from the fault to the measurement (default 60)")
    add("--seconds", type=positive(float), default=120, help="of the measurement (default 120)")
    add("--alone", type=positive(float), help="samples a second of three machines, if an earlier command has them")
    add("--verbose", action="store_true", help="show paceline's output")
    return parser.parse_args(argv)


def make_trial(options: argparse.Namespace, num_hosts: int) -> Trial:
    recipe = RECIPES[options.model]
    batch_s = options.batch_ms / 1000
    bits_per_s = model_all_reduce_bits(options.model, "none", _NUM_HOSTS) / (_ALL_REDUCE_STEPS * batch_s)
    num_steps = 2 * (_WARMUP_STEPS + round((options.after + options.seconds) / batch_s))
    cluster = Cluster((1,) * num_hosts, batch_s, bits_per_s)
    method = Method("paceline", (("auto", "1"),))
    return Trial(options.model, method, cluster, num_steps, recipe.batch_size, recipe.first_lr, seed=0)


def measure(trial: Trial, fault: str, options: argparse.Namespace) -> float:
    """Returns the samples a second after ``fault``, or after the warm-up if that is "". Raises TrialError."""
    with start_watched_run(trial) as run:
        run.wait_for_samples(_WARMUP_STEPS * trial.batch_size * len(trial.cluster.speeds))
        if fault == "link":
            slow = replace(trial.cluster, bits_per_s=trial.cluster.bits_per_s / _LINK_FACTOR)
            run.hosts.exit_stack.enter_context(shaped_links(run.hosts.machines.hosts[-1:], slow))
        elif fault == "host":
            (run.hosts.directory / f"{_NUM_HOSTS - 1}.{SLOWDOWN_FILE}").symlink_to(str(_HOST_FACTOR))
        if fault:
            print(f"  {time.strftime('%H:%M:%S')} the last {fault} becomes slow", flush=True)
        start_s = time.monotonic() + (options.after if fault else 0.0)
        steps = run.wait_for_steps(start_s, options.seconds)
        run.print_output(is_verbose=options.verbose)
    if len(steps) < 2:
        return 0.0
    sizes = [step.num_samples for step in steps]
    # A fitted slope does not depend on where the window begins. It misses a stall at either end, so the count caps it.
    slope = linear_regression([step.time_s for step in steps], list(accumulate(sizes))).slope
    return float(min(slope, (sum(sizes) + sum(sizes[-len(trial.cluster.speeds) :])) / options.seconds))


if __name__ == "__main__":
    sys.exit(main())
