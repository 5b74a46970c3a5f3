"""Which part of its speed does a run with ``--auto`` keep at one fault a minute?

    python -m benchmarks.fault_rate
    python -m benchmarks.fault_rate --scripts trainer --faults machine --count 1 --verbose

The hosts and the scripts are those of ``benchmarks.time_to_loss``. ``README.md`` has the method.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from benchmarks.harness.loss_report import format_range
from benchmarks.harness.option_types import names, positive
from benchmarks.harness.trial_runner import TrialError, missing_requirement, prepare_environment
from benchmarks.harness.trials import Cluster, Method, Trial
from benchmarks.harness.watched_run import WatchedRun, start_watched_run
from benchmarks.workloads.recipes import RECIPES
from benchmarks.workloads.trial_steps import sleep_until

SCRIPTS = ("wrap", "trainer")
FAULTS = ("worker", "machine")
_MODEL = "mlp-6mb"
_NUM_HOSTS = 4
_BATCH_S = 1.6
_BITS_PER_S = 1e9
_NUM_STEPS = 2000
_WARMUP_STEPS = 10
_UNDISTURBED_S = 15.0
_OUTAGE_S = 10.0


class Window(NamedTuple):
    steps_per_s: float  # without repeated steps
    longest_step_s: float


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    if why := missing_requirement():
        print(f"error: {why}", file=sys.stderr)
        return 2
    prepare_environment()
    lines = ["| script, fault | speed, against no faults | longest step, s |", "| --- | --- | --- |"]
    try:
        for script in options.scripts:
            lines += measure_script(script, options)
    except TrialError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    print("", *lines, sep="\n")
    return 0


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("--scripts", type=names(SCRIPTS), default=list(SCRIPTS), help=f"of {','.join(SCRIPTS)}")
    add("--faults", type=names(FAULTS), default=list(FAULTS), help=f"of {','.join(FAULTS)}")
    add("--count", type=positive(int), default=3, help="faults of each kind (default 3)")
    add("--interval", type=positive(float), default=60, help="seconds between two faults (default 60)")
    add("--verbose", action="store_true", help="show paceline's output")
    return parser.parse_args(argv)


def measure_script(script: str, options: argparse.Namespace) -> list[str]:
    """Returns a row of the table for each kind of fault. Raises TrialError."""
    recipe = RECIPES[_MODEL]
    method = Method("paceline", (("auto", "1"), ("restarts", "100")), uses_trainer=script == "trainer")
    cluster = Cluster((1,) * _NUM_HOSTS, _BATCH_S, _BITS_PER_S)
    trial = Trial(_MODEL, method, cluster, _NUM_STEPS, recipe.batch_size, recipe.first_lr, seed=0)
    lines = []
    with start_watched_run(trial) as run:
        run.wait_for_samples(_WARMUP_STEPS * recipe.batch_size)
        undisturbed = measure_window(run, time.monotonic(), _UNDISTURBED_S)
        for fault in options.faults:
            windows = [measure_window(run, cause_fault(run, fault), options.interval) for _ in range(options.count)]
            speeds = format_range([each.steps_per_s / undisturbed.steps_per_s for each in windows], 2)
            lines.append(f"| {script}, {fault} | {speeds} | {format_range([e.longest_step_s for e in windows], 1)} |")
        run.print_output(is_verbose=options.verbose)
    return lines


def cause_fault(run: WatchedRun, fault: str) -> float:
    """Kills the last machine's worker, or cuts that machine's power for a while. Returns the time of the fault."""
    machines = run.hosts.machines
    last = _NUM_HOSTS - 1
    start_s = time.monotonic()
    if fault == "worker":
        machines.signal_process(last, f"paceline:w{last}", signal.SIGKILL)
    else:
        machines.lose(last)
        sleep_until(start_s + _OUTAGE_S)
        machines.hosts[last].plug()
    return start_s


def measure_window(run: WatchedRun, start_s: float, duration_s: float) -> Window:
    """A step counts when the first worker reaches it. The window begins with the last step before ``start_s``."""
    run.wait_for_steps(start_s, duration_s)
    time_s_by_step = {step.run_step: step.time_s for step in reversed(run.read_steps())}
    first = max(step for step, time_s in time_s_by_step.items() if time_s <= start_s)
    steps = sorted(step for step in time_s_by_step if step >= first)
    times_s = [time_s_by_step[step] for step in steps]
    if len(steps) < 2:
        return Window(0.0, duration_s)
    return Window((steps[-1] - first) / (times_s[-1] - times_s[0]), max(b - a for a, b in pairwise(times_s)))


if __name__ == "__main__":
    sys.exit(main())
