"""How much faster do two hosts fine-tune MiniLM than one, if each has a core of its own and no step is stretched?

    python -m benchmarks.two_hosts --lengths short --seeds 3
    python -m benchmarks.two_hosts --lengths long --rates 100mbit --scripts wrap --seeds 1

Hosts are network namespaces (root, ``ip``, ``tc``, ``sshd``). Results accumulate in a file, and a run that is in it is
not repeated. ``README.md`` has the method.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from benchmarks.harness.cores import cores_apart
from benchmarks.harness.loss_report import format_range
from benchmarks.harness.option_types import names, positive, rates
from benchmarks.harness.speedup_arithmetic import steps_to_reach
from benchmarks.harness.teams import ROOT
from benchmarks.harness.trial_runner import TrialError, missing_requirement, prepare_environment, run_trial
from benchmarks.harness.trials import Cluster, Method, Outcome, ResultFile, Trial
from benchmarks.workloads.recipes import RECIPES, count_parameters
from paceline.system.host_identity import describe_processor

MODEL = "minilm-passages"
STEPS_BY_LENGTH = {"short": 120, "long": 560}  # of one host: about three and fifteen minutes on a Xeon of 2 GHz
SCRIPTS = ("wrap", "trainer")
DDP = "ddp"  # the plain script with DistributedDataParallel over gloo
PRECISIONS = ("fp32", "bf16")
_TIMEOUT_S = 3600.0


class Result(NamedTuple):
    """One seed of one row. The speedups are those of the whole command."""

    same_samples_speedup: float
    same_loss_speedup: float
    kernel_speedup: float  # of paceline on one host
    second_host_speedup: float  # the rest of ``same_loss_speedup``
    seconds: float
    loss: float
    seconds_alone: float
    loss_alone: float
    start_s: float
    end_s: float  # after the last step, with the evaluation


@dataclass(frozen=True)
class Comparison:
    """Runs the trials that ``results`` lacks."""

    results: ResultFile
    cores: tuple[int, ...]
    lr: float
    is_verbose: bool

    def compare(self, num_steps: int, script: str, precision: str, bits_per_s: float, seed: int) -> Result:
        options = (("precision", precision),)
        alone = self._time_one_host(Method("alone"), num_steps, seed)["wrap" if script == DDP else script]
        if script == DDP:
            method = Method(DDP)
            one_worker = alone
        else:
            method = Method("paceline", (("auto", "1"), *options), uses_trainer=script == "trainer")
            one_worker = self._time_one_host(Method("paceline", (("workers", "1"), *options)), num_steps, seed)[script]
        cluster = Cluster((1, 1), bits_per_s=bits_per_s, cores=self.cores)
        both = self._run(replace(alone.trial, method=method, cluster=cluster, num_steps=num_steps // 2))
        if not both.losses:
            raise TrialError("the training on two hosts has diverged")
        step_s = (alone.times_s[-1] - alone.times_s[0]) / num_steps
        same_loss_s = alone.total_s - step_s * (num_steps - self._steps_alone(both.loss, alone))
        kernel_speedup = alone.total_s / one_worker.total_s
        speedup = same_loss_s / both.total_s
        speedups = alone.total_s / both.total_s, speedup, kernel_speedup, speedup / kernel_speedup
        phases_s = both.times_s[0], both.total_s - both.times_s[-1]
        return Result(*speedups, both.total_s, both.loss, alone.total_s, alone.loss, *phases_s)

    def _time_one_host(self, method: Method, num_steps: int, seed: int) -> dict[str, Outcome]:
        """Runs both scripts at the same time, each on its core, since two hosts also keep both cores busy."""
        plain = self._untimed_trial(num_steps, seed)
        trials = [
            replace(
                plain, method=replace(method, uses_trainer=script == "trainer"), cluster=Cluster((1,), cores=(core,))
            )
            for script, core in zip(SCRIPTS, self.cores, strict=True)
        ]
        if not all(trial in self.results.outcomes for trial in trials):
            with ProcessPoolExecutor(len(trials), multiprocessing.get_context("fork")) as pool:
                for outcome in pool.map(_run_on_own_core, trials):
                    self._store(outcome)
        return {script: self.results.outcomes[trial] for script, trial in zip(SCRIPTS, trials, strict=True)}

    def loss_alone(self, num_steps: int, seed: int) -> float:
        return self._run(self._untimed_trial(num_steps, seed)).loss

    def _steps_alone(self, loss: float, alone: Outcome) -> float:
        """Returns the steps in which one host reaches the loss, but no more than those of the whole job."""
        trial = alone.trial

        def loss_after(steps: int) -> float:
            return alone.loss if steps == trial.num_steps else self.loss_alone(steps, trial.seed)

        return steps_to_reach(max(loss, alone.loss), loss_after, trial.num_steps)

    def _untimed_trial(self, num_steps: int, seed: int) -> Trial:
        return Trial(MODEL, Method("alone"), Cluster((1,)), num_steps, RECIPES[MODEL].batch_size, self.lr, seed)

    def _run(self, trial: Trial) -> Outcome:
        if trial not in self.results.outcomes:
            self._store(run_trial(trial, _TIMEOUT_S))
        return self.results.outcomes[trial]

    def _store(self, outcome: Outcome) -> None:
        self.results.append(outcome)
        print(f"  {outcome.trial}: loss {outcome.loss:.3f} after {outcome.total_s:.0f} s", flush=True)
        if self.is_verbose and outcome.output:
            print(outcome.output, flush=True)


def _run_on_own_core(trial: Trial) -> Outcome:
    """Also scores the weights there, so that this does not slow the other script."""
    os.sched_setaffinity(0, trial.cluster.cores)
    return run_trial(trial, _TIMEOUT_S)


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    cores = tuple(cores_apart())
    if why := missing_requirement() or ("" if len(cores) == 2 else "two cores are needed"):
        print(f"error: {why}", file=sys.stderr)
        return 2
    count_parameters(MODEL)  # downloads the model
    prepare_environment()
    comparison = Comparison(ResultFile(options.results), cores, options.lr, options.verbose)
    seeds = range(options.seeds)
    if options.prepare:
        for length, seed in product(options.lengths, seeds):
            comparison.loss_alone(STEPS_BY_LENGTH[length] // 2, seed)
        return 0
    rows: dict[str, list[Result]] = {}
    try:
        for length, seed, precision, rate, script in product(
            options.lengths, seeds, options.precisions, options.rates, options.scripts
        ):
            if script != DDP or precision == "fp32":
                result = comparison.compare(STEPS_BY_LENGTH[length], script, precision, rate, seed)
                rows.setdefault(f"{length}, {script}, {precision}, {rate / 1e6:g} Mbit/s", []).append(result)
    except (TrialError, ArithmeticError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    finally:
        print(f"\nOn {describe_processor()}:\n\n{format_table(rows)}")
    return 0


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("--lengths", type=names(STEPS_BY_LENGTH), default=list(STEPS_BY_LENGTH), help="of short,long")
    add("--scripts", type=names([*SCRIPTS, DDP]), default=[*SCRIPTS, DDP], help=f"of {','.join(SCRIPTS)},{DDP}")
    add("--precisions", type=names(PRECISIONS), default=list(PRECISIONS), help=f"of {','.join(PRECISIONS)}")
    add("--rates", type=rates, default="100mbit,1gbit", help="of the links (default %(default)s)")
    add("--seeds", type=positive(int), default=3, help="runs of each row (default 3)")
    add("--lr", type=positive(float), default=RECIPES[MODEL].first_lr, help="of all runs (default %(default)s)")
    add("--results", type=Path, default=Path(ROOT, ".cache/two_hosts.jsonl"), help="default %(default)s")
    add("--prepare", action="store_true", help="only the runs that are not timed; the machine may be busy")
    add("--verbose", action="store_true", help="show paceline's output")
    return parser.parse_args(argv)


def format_table(rows: dict[str, list[Result]]) -> str:
    titles = ["", "faster, same samples", "faster, same loss", "by the kernels", "by the second host"]
    titles += ["seconds", "loss", "seconds alone", "loss alone", "start", "end"]
    lines = [titles, ["---"] * len(titles)]
    for row, results in rows.items():
        columns = zip(zip(*results, strict=True), (2, 2, 2, 2, 0, 3, 0, 3, 0, 0), strict=True)
        lines.append([row, *(format_range(values, digits) for values, digits in columns)])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


if __name__ == "__main__":
    sys.exit(main())
