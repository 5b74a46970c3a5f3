"""``python -m tests.simulation N [--seed FIRST] [--world NAME]`` runs N schedules of each world; with
``--trace`` and N = 1 it prints the turns of one."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import sys
import time
import traceback
from collections.abc import Callable

from tests.simulation.batches import BATCHES, BatchWorld
from tests.simulation.plans import GROUPS, OVERLAP, SCHEDULERS, WORLDS
from tests.simulation.world import World


def replay_command(world: str, seed: int) -> str:
    return f"python -m tests.simulation 1 --seed {seed} --world {world} --trace"


def schedule(world: str, seed: int, trace: Callable[[str], None] | None = None) -> World | BatchWorld:
    return BatchWorld(seed, trace) if world == BATCHES else World(seed, world, trace=trace)


def run(world: str, seed: int) -> World | BatchWorld:
    """One schedule. Raises AssertionError, with a note on how to replay it."""
    simulation = schedule(world, seed)
    try:
        simulation.run()
    except BaseException as error:
        error.add_note(f"seed {seed} of world {world}; replay: {replay_command(world, seed)}")
        raise
    return simulation


def try_schedule(which: tuple[str, int]) -> tuple[str, int, str] | None:
    world, seed = which
    try:
        run(world, seed)
    except Exception as error:  # noqa: BLE001  told to who asked
        return world, seed, "".join(traceback.format_exception(error)[-12:])
    return None


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation")
    parser.add_argument("schedules", type=int)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--world", choices=(*WORLDS, GROUPS, OVERLAP, BATCHES, SCHEDULERS))
    parser.add_argument("--trace", action="store_true")
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    parser.add_argument("--keep-going", action="store_true")
    args = parser.parse_args()
    worlds = [args.world] if args.world else [*WORLDS, GROUPS, OVERLAP, BATCHES] if args.schedules > 1 else list(WORLDS)
    if len(worlds) > len(WORLDS):  # a ninth, since these schedules are longer
        worlds = [SCHEDULERS if index % 9 == 8 else world for index, world in enumerate(worlds * 9)]
    seeds = range(args.seed, args.seed + args.schedules)
    if args.trace:
        for seed in seeds:
            for world in dict.fromkeys(worlds):
                schedule(world, seed, print).run()
        return 0
    begun = time.monotonic()
    failures = 0
    with multiprocessing.get_context("fork").Pool(args.processes) as pool:
        jobs = ((worlds[seed % len(worlds)], seed) for seed in seeds)
        for failure in pool.imap_unordered(try_schedule, jobs, chunksize=20):
            if failure is not None:
                world, seed, failure_text = failure
                failures += 1
                print(f"seed {seed} of world {world} fails:\n{failure_text}")
                print(f"replay: {replay_command(world, seed)}", flush=True)
                if not args.keep_going:
                    pool.terminate()
                    return 1
    print(f"{args.schedules} schedules in {time.monotonic() - begun:.0f} s, {failures} failed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
