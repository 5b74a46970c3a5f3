"""Injects random faults into runs of the real commands on two or three machines, as ``make soak`` does. Needs root,
sshd and nft.

``tests/support/machine_faults`` has the runs and their oracles. The folder of a wrong run is kept, with the output of
each terminal. Its seed gives the same run again, though not the same timing.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import shutil
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path

import torch

from tests.acceptance.user import machines_unavailable_reason
from tests.support.machine_faults.plans import RunPlan, draw_plan
from tests.support.machine_faults.runs import check_plan


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("runs", type=int, nargs="?", default=150)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, nargs="+", help="run these seeds instead")
    parser.add_argument("--only", nargs="+", default=[], help="only runs whose description has all these texts")
    parser.add_argument("--options", help="for paceline run, in place of the seed's: --options='--pace local:4'")
    parser.add_argument("--parallel", type=int, default=4, help="runs at a time")
    parser.add_argument("--list", action="store_true", help="only describe the runs")
    given = parser.parse_args()
    candidates = range(given.first, given.first + 100_000)
    matching = (seed for seed in candidates if all(text in str(draw_plan(seed)) for text in given.only))
    plans = {seed: draw_plan(seed) for seed in given.seeds or itertools.islice(matching, given.runs)}
    if given.options is not None:
        plans = {seed: replace(plan, options=given.options) for seed, plan in plans.items()}
    if given.list:
        print(*(f"seed {seed}: {plan}" for seed, plan in plans.items()), sep="\n")
        return 0
    if why := machines_unavailable_reason():
        parser.error(why)
    torch.set_num_threads(1)
    started_s = time.monotonic()
    with ProcessPoolExecutor(given.parallel, multiprocessing.get_context("fork")) as pool:
        are_right = list(pool.map(check_seed, plans, plans.values()))
    arrangements = [plan.arrangement for plan in plans.values()]
    right = Counter(itertools.compress(arrangements, are_right))
    for arrangement, count in sorted(Counter(arrangements).items()):
        print(f"{arrangement}: {right[arrangement]} of {count} right")
    print(f"{right.total()} of {len(plans)} runs right, {time.monotonic() - started_s:.0f} s")
    return 0 if all(are_right) else 1


def check_seed(seed: int, plan: RunPlan) -> bool:
    """Runs one plan, and prints its problems. Returns True if it has none."""
    directory = Path(tempfile.mkdtemp(prefix=f"paceline-soak-{seed}-"))
    started_s = time.monotonic()
    problems = check_plan(plan, directory)
    lines = [f"{'WRONG' if problems else 'right'} seed {seed} ({time.monotonic() - started_s:.0f} s): {plan}"]
    if problems:
        lines += [*problems, f"kept in {directory}"]
    else:
        shutil.rmtree(directory)
    print("\n    ".join(lines), flush=True)
    return not problems


if __name__ == "__main__":
    sys.exit(main())
