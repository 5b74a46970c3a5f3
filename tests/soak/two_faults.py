"""Runs small jobs with two faults each: ``python -m tests.soak.two_faults JOBS``, as ``make soak`` does.

A fault is the death of one worker or of all, Ctrl-C or the launcher's death with a resume, or ``paceline scale``.
``tests/support/two_faults`` has the jobs and their oracles. The folder of a wrong job is kept. Its seed gives the same
job again, though not the same timing.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import multiprocessing
import os
import shutil
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.processes import fork_server
from tests.support.two_faults.plans import JobPlan, draw_plan
from tests.support.two_faults.runs import Outcome, list_problems, run_plan


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("jobs", type=int, nargs="?", default=200)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, nargs="+", help="run these seeds instead")
    parser.add_argument("--only", nargs="+", default=[], help="only jobs whose description has all these words")
    parser.add_argument("--parallel", type=int, default=2, help="jobs at a time")
    given = parser.parse_args()
    matching = (seed for seed in range(given.first, given.first + 100_000) if _has_words(seed, given.only))
    seeds = given.seeds or list(itertools.islice(matching, given.jobs))
    os.environ.update(OMP_NUM_THREADS="1", PYTHONPATH=str(ROOT))
    kinds, num_wrong, num_warned, started_s = Counter[str](), 0, 0, time.monotonic()
    with ProcessPoolExecutor(given.parallel, multiprocessing.get_context("fork"), fork_server.install) as pool:
        for problems, may_differ in pool.map(check_job, seeds):
            kinds.update(problem.partition(":")[0] for problem in problems)
            num_wrong += bool(problems)
            num_warned += may_differ
    for kind, count in kinds.most_common():
        print(f"{count:5} {kind}")
    counts = f"{len(seeds)} jobs with two faults each, {num_wrong} wrong, {num_warned} warned that they may be"
    print(f"{counts}, {time.monotonic() - started_s:.0f} s")
    return 1 if num_wrong else 0


def check_job(seed: int) -> tuple[list[str], bool]:
    """Runs one job, and prints its problems. Returns them, and whether the run has warned of another result."""
    plan = draw_plan(seed)
    directory = Path(tempfile.mkdtemp(prefix=f"paceline-soak-{seed}-"))
    outcome = Outcome({}, [], [])
    try:
        outcome = run_plan(plan, directory)
        problems = list_problems(plan, outcome, plan.undisturbed and run_undisturbed(plan.undisturbed))
    except AssertionError as error:
        (directory / "failure.txt").write_text(str(error))
        problems = [f"failed: {str(error)[:200].splitlines()[0]} (see failure.txt)"]
    if problems:
        lines = [f"seed {seed}: {describe(plan)}", *problems]
        lines += [f"warned: {text[:150]!r}" for text in outcome.warnings]
        print("\n    ".join([*lines, f"kept in {directory}"]), flush=True)
    else:
        shutil.rmtree(directory)
    return problems, outcome.may_differ


@functools.cache
def run_undisturbed(plan: JobPlan) -> Outcome:
    with tempfile.TemporaryDirectory() as directory:
        return run_plan(plan, Path(directory))


def describe(plan: JobPlan) -> str:
    words = [f"workers={plan.workers}", plan.pace, "batches-per-step" if plan.batches_per_step else plan.assign]
    words += [plan.shards, f"schedule={plan.schedule}", "wrapped" if plan.is_wrapped else "unwrapped"]
    words += ["reads_length"] * plan.reads_length + ["evaluates"] * plan.evaluates + ["scaled"] * plan.is_scaled
    words += ["accumulates", f"{plan.accumulated}/{plan.steps}", plan.remainder] * (plan.accumulated > 1)
    return " ".join([*words, *(f"{fault.kind} @{fault.place}" for fault in plan.faults)])


def _has_words(seed: int, words: list[str]) -> bool:
    return set(words) <= set(describe(draw_plan(seed)).split())


if __name__ == "__main__":
    sys.exit(main())
