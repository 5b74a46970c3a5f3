"""Does ``paceline run --auto`` on several hosts end with as good a model as ``python train.py``?

    python -m benchmarks.final_model --prepare    # one machine only: its best rates, and its losses with fewer samples
    python -m benchmarks.final_model [--jobs lora,mlp] [--rows two-1gbit] [--seeds 3]

Hosts are network namespaces (root, ``ip``, ``tc``, ``sshd``). Results accumulate in a file, and a run that is in it is
not repeated. The exit code is 1 if an efficiency is below its target. ``README.md`` has the method.
"""

from __future__ import annotations

import argparse
import math
import multiprocessing
import re
import shlex
import signal
import sys
from collections.abc import Iterable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, as_completed
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from msgspec.structs import replace
from torch import nn

from benchmarks.harness.option_types import names, positive
from benchmarks.harness.small_trials import run_small_trial
from benchmarks.harness.speedup_arithmetic import interpolate_fraction, search_lr
from benchmarks.harness.teams import ROOT
from benchmarks.harness.trial_runner import TrialError, missing_requirement, prepare_environment
from benchmarks.harness.trials import Cluster, Method, Outcome, ResultFile, Trial
from benchmarks.workloads.small_jobs import JOBS, prepare
from paceline.system.system_calls import libc


class Row(NamedTuple):
    speeds: tuple[float, ...]
    bits_per_s: float
    target: float


ROWS = {
    "two-1gbit": Row((1, 1), 1e9, 0.97),
    "two-100mbit": Row((1, 1), 1e8, 0.90),
    "unequal-100mbit": Row((2, 1), 1e8, 0.90),
    "four-1gbit": Row((1, 1, 1, 1), 1e9, 0.90),
}
_TARGET_BY_CELL = {("lora", "two-100mbit"): 0.97}
# Batch norm rules out load balancing, so a machine of half the speed gives no speed-up, and --auto may pause it.
_MAY_PAUSE_CELL = ("cnn", "unequal-100mbit")
_FRACTIONS = (0.5, 0.75, 1.0)  # of the samples, for one machine
_NUM_TUNING_SEEDS = 3
_PAUSED = " is paused"
_PR_SET_PDEATHSIG = 1
# All of MiniLM, with 16 passages of 64 tokens on an EPYC core: its gradient without the embedding table, and its batch.
_FULL_SIZE_BYTES = 43e6
_FULL_SIZE_BATCH_S = 0.7


class Cell(NamedTuple):
    job: str
    row: str
    outcomes: list[Outcome]  # of each seed
    loss_alone: float
    efficiency: float  # of the mean loss
    efficiencies: list[float]  # of each seed

    @property
    def target(self) -> float:
        return _TARGET_BY_CELL.get((self.job, self.row), ROWS[self.row].target)

    @property
    def meets_target(self) -> bool:
        """False if ``--auto`` has paused a machine, which makes any efficiency easy to reach."""
        has_paused = any(_PAUSED in each.output for each in self.outcomes) and (self.job, self.row) != _MAY_PAUSE_CELL
        return round(self.efficiency, 2) >= self.target and not has_paused


@dataclass(frozen=True)
class Comparison:
    """Runs the trials that ``results`` lacks."""

    results: ResultFile
    pool: Executor
    num_seeds: int
    is_verbose: bool

    def tune_one_machine(self, job: str) -> list[Trial]:
        """Returns each seed's whole job on one machine, with the rate that gives the lowest mean loss."""
        settings = JOBS[job]
        first = Trial(job, Method("alone"), Cluster((1,)), settings.num_steps, settings.batch_size, 0.0, 0)

        def loss_at(lr: float) -> float:
            return _mean_loss(self.run(replace(first, lr=lr, seed=seed) for seed in range(_NUM_TUNING_SEEDS)))

        lr = search_lr(loss_at, settings.first_lr)
        return [replace(first, lr=lr, seed=seed) for seed in range(self.num_seeds)]

    def measure_curve(self, alone: Sequence[Trial]) -> dict[float, float]:
        """Returns one machine's mean loss for fractions of the samples. Each run has a whole schedule."""
        return {
            fraction: _mean_loss(self.run(replace(each, num_steps=round(fraction * each.num_steps)) for each in alone))
            for fraction in _FRACTIONS
        }

    def compare(self, row: str, alone: Sequence[Trial], several: Sequence[Trial]) -> Cell:
        """A seed's efficiency comes from the difference to one machine's loss with the same seed."""
        curve = self.measure_curve(alone)
        outcomes = self.run(several)
        excesses = [outcome.loss - own.loss for outcome, own in zip(outcomes, self.run(alone), strict=True)]
        overall, *by_seed = (interpolate_fraction(curve, curve[1] + each) for each in (mean(excesses), *excesses))
        return Cell(alone[0].model, row, outcomes, curve[1], overall, by_seed)

    def run(self, trials: Iterable[Trial], *, again: bool = False) -> list[Outcome]:
        """Raises TrialError if a run has failed, but only when the others have ended."""
        trials = list(trials)
        missing = [trial for trial in trials if again or trial not in self.results.outcomes]
        futures = {self.pool.submit(run_small_trial, trial): trial for trial in missing}
        num_failed = 0
        for future in as_completed(futures):
            trial = futures[future]
            title = f"  {trial.model}, speeds {':'.join(f'{speed:g}' for speed in trial.cluster.speeds)}, {trial}"
            try:
                outcome = future.result()
            except TrialError as error:
                num_failed += 1
                print(f"{title}: {error}", file=sys.stderr, flush=True)
                continue
            self.results.append(outcome)
            print(f"{title}: loss {outcome.loss:.3f} after {outcome.total_s:.0f} s", flush=True)
            if self.is_verbose and outcome.output:
                print(outcome.output, flush=True)
        if num_failed:
            raise TrialError(f"{num_failed} of {len(missing)} runs have failed")
        return [self.results.outcomes[trial] for trial in trials]


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    if why := "" if options.prepare else missing_requirement():
        print(f"error: {why}", file=sys.stderr)
        return 2
    for job in options.jobs:
        prepare(job)
    with ProcessPoolExecutor(options.parallel, multiprocessing.get_context("fork"), _prepare_process) as pool:
        comparison = Comparison(ResultFile(options.results), pool, options.seeds, options.verbose)
        try:
            cells = _measure(comparison, options)
        except (TrialError, ArithmeticError) as error:
            print(f"error: {error}", file=sys.stderr)
            return 1
        finally:
            pool.shutdown(cancel_futures=True)
    if cells:
        print(f"\n{format_table(cells)}")
    return 0 if all(cell.meets_target for cell in cells) else 1


def _prepare_process() -> None:
    prepare_environment()
    libc().prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)  # removes the hosts if the command is killed


def _measure(comparison: Comparison, options: argparse.Namespace) -> list[Cell]:
    alone_by_job = {job: comparison.tune_one_machine(job) for job in options.jobs}
    for job, alone in alone_by_job.items():
        losses = (f"{loss:.3f} with {fraction:.0%}" for fraction, loss in comparison.measure_curve(alone).items())
        print(f"{job} on one machine: learning rate {alone[0].lr:g}, loss {', '.join(losses)} of the samples")
    if options.prepare:
        return []
    method = Method("paceline", (("flags", options.paceline),))
    trials_by_cell = {
        (job, row): [replace(trial, method=method, cluster=cluster) for trial in alone_by_job[job]]
        for row, job in product(options.rows, options.jobs)
        for cluster in [_scale_cluster(job, ROWS[row])]
    }
    by_seed = zip(*trials_by_cell.values(), strict=True)
    comparison.run((trial for trials in by_seed for trial in trials), again=options.again)
    return [comparison.compare(row, alone_by_job[job], trials) for (job, row), trials in trials_by_cell.items()]


def _scale_cluster(job: str, row: Row) -> Cluster:
    """Slows the link until a gradient takes as many batches as the full-size job's. LoRA's gradient is not cut."""
    settings = JOBS[job]
    scale = _FULL_SIZE_BATCH_S / settings.batch_s
    if job != "lora":
        modules = (module for module in settings.make_model().modules() if not isinstance(module, nn.Embedding))
        scale *= sum(weight.nbytes for module in modules for weight in module.parameters(False)) / _FULL_SIZE_BYTES
    return Cluster(row.speeds, settings.batch_s, round(scale * row.bits_per_s))


def _mean_loss(outcomes: Iterable[Outcome]) -> float:
    loss = mean(outcome.loss for outcome in outcomes)
    return math.inf if math.isnan(loss) else loss


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("--jobs", type=names(JOBS), default=list(JOBS), help=f"of {','.join(JOBS)}")
    add("--rows", type=names(ROWS), default=list(ROWS), help=f"of {','.join(ROWS)}")
    add("--seeds", type=positive(int), default=3, help="runs of each job in each row (default 3)")
    add("--paceline", type=_normalize_flags, default="--auto", help="its flags, as in --paceline='--pace local:8'")
    add("--parallel", type=positive(int), default=3, help="runs at the same time (default 3)")
    add("--results", type=Path, default=Path(ROOT, ".cache/final_model.jsonl"), help="default %(default)s")
    add("--again", action="store_true", help="repeat paceline's runs, as after a change to paceline")
    add("--prepare", action="store_true", help="only the runs on one machine")
    add("--verbose", action="store_true", help="show paceline's output")
    return parser.parse_args(argv)


def _normalize_flags(text: str) -> str:
    return shlex.join(shlex.split(text))


def format_table(cells: Sequence[Cell]) -> str:
    lines = [["Machines", "Job", "Efficiency", "Target", "Loss", "Loss alone", "Choice"], ["---"] * 7]
    for cell in cells:
        efficiency = f"{cell.efficiency:.2f} ({min(cell.efficiencies):.2f} to {max(cell.efficiencies):.2f})"
        target = f"{cell.target:.2f}{'' if cell.meets_target else ', **missed**'}"
        losses = f"{_mean_loss(cell.outcomes):.3f}", f"{cell.loss_alone:.3f}"
        choices = "; ".join(dict.fromkeys(_describe_choice(outcome.output) for outcome in cell.outcomes))
        lines.append([f"`{cell.row}`", f"`{cell.job}`", efficiency, target, *losses, choices])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _describe_choice(output: str) -> str:
    """Returns what ``--auto`` has printed about the batch size, and its last mode and codec."""
    first = re.findall(r"auto  --pace (\S+) --codec (\w+)", output)
    later = re.findall(r"auto  [^:\n]*averages (?:at )?(every(?: \d+)? steps?) with(?:out a)? (\w+)", output)
    if not first:
        return ""
    pace, codec = [*first, *later][-1]
    batch = re.search(r"batch \d+ becomes \d+", output)
    mode = "every step" if pace == "sync" else pace
    parts = [batch[0] if batch else "same batch", mode, "no codec" if codec in ("codec", "none") else codec]
    return ", ".join(parts + ["a machine paused"] * (_PAUSED in output))


if __name__ == "__main__":
    sys.exit(main())
