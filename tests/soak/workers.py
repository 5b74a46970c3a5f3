"""Kill processes of real jobs for long: ``python -m tests.soak.workers KILLS [--pace PACE]``, as ``make soak`` does.

At every pace jobs run one after the other, each with several kills at random moments, until so many workers have died
there, and so many servers where there are any. Where the launcher dies, the job is resumed from its last checkpoint.
Every sample must have counted exactly once an epoch in every job, except for a dead worker's last period at overlap.
Where there are servers, they come and leave meanwhile. The last line of each pace is its sum.

Then KILLS jobs run with ``--batches-per-step`` (alone: ``--pace hash``), disturbed at random as in ``hashes.py``. Each
must end with the hash of one undisturbed worker.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.processes import fork_server, hashes, kills
from tests.support.processes.runner import Runner

CONFIGS = (
    "--pace sync",
    "--pace sync --servers 2 --max-servers 4",
    "--pace sync --assign lease",
    "--pace quorum:2",
    "--pace bounded:1",
    "--pace async",
    "--pace local:4",
    "--pace overlap:5",
    "--pace async:4",
    "--pace bounded:1 --servers 1 --max-servers 4",
    "--pace async --servers 2 --max-servers 4",
)
SAMPLES, EPOCHS, KILLS_PER_JOB = 2000, 4, 8
ENOUGH = 10  # so many wrong jobs of one way need no more


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kills", type=int)
    parser.add_argument("--pace", help="only ways that begin so")
    parser.add_argument("--first", type=int, default=0, help="the seed of the first job with --batches-per-step")
    given = parser.parse_args()
    os.environ.update(OMP_NUM_THREADS="1", PYTHONPATH=str(ROOT))
    fork_server.install()  # else importing torch takes most of each job
    bad = 0
    for way in CONFIGS:
        if given.pace is not None and not way.startswith(f"--pace {given.pace}"):
            continue
        died: Counter[str] = Counter()
        roles = ("worker", "server") if "--servers" in way else ("worker",)
        jobs = wrong = 0
        begun_s = time.monotonic()
        while any(died[role] < given.kills for role in roles) and wrong < ENOUGH:
            jobs += 1
            directory = Path(tempfile.mkdtemp(prefix="paceline-soak-"))
            found, deaths = run_with_kills(directory, way, seed=jobs)
            died += deaths
            if found:
                wrong += 1
                print(f"  {way}: job {jobs}: {found}\n  its run is kept in {directory}", flush=True)
            else:
                shutil.rmtree(directory)
        bad += wrong
        took_s = time.monotonic() - begun_s
        killed = ", ".join(f"{died[role]} {role}s" for role in (*roles, "launcher"))
        print(f"{way}: {killed} killed in {jobs} jobs, {wrong} wrong, {took_s:.0f} s", flush=True)
    if given.pace in (None, "hash"):
        bad += compare_hashes(range(given.first, given.first + given.kills))
    return 1 if bad else 0


def compare_hashes(seeds: range) -> int:
    """Returns how many of the jobs with these seeds fail, or end with another hash than an undisturbed one."""
    right: dict[hashes.Disturbance, set[str]] = {}
    total, wrong, begun_s = Counter[str](), 0, time.monotonic()
    for seed in seeds:
        way = hashes.Disturbance.from_seed(seed)
        directory = Path(tempfile.mkdtemp(prefix="paceline-soak-"))
        if way.undisturbed not in right:
            right[way.undisturbed], _ = hashes.train(directory / "undisturbed", way.undisturbed)
        try:
            found, happened = hashes.train(directory, way)
            fault = "" if found == right[way.undisturbed] or happened["refused"] else "another hash"
            total += happened
        except AssertionError as error:
            fault = str(error)[-2000:]
        if fault:
            wrong += 1
            print(f"  {way}: {fault}\n  its run is kept in {directory}", flush=True)
        else:
            shutil.rmtree(directory)
    print(
        f"--batches-per-step: {total['died']} processes killed, {total['join']} added, {total['resumed']} resumes in "
        f"{len(seeds)} jobs, {wrong} wrong, {total['refused']} refused, {time.monotonic() - begun_s:.0f} s"
    )
    return wrong


def run_with_kills(directory: Path, way: str, seed: int) -> tuple[str, Counter[str]]:
    """What is wrong with a job, if anything; how many of its processes died, by role."""
    runner = Runner(directory)
    try:
        # Launcher kills need an early checkpoint. At async:H, --checkpoint-every counts H steps as one.
        given = ["--workers", "3", "--checkpoint-every", "10" if "async:" in way else "50", *way.split()]
        launchers = 0
        ended = kills.run(
            runner,
            *given,
            samples=SAMPLES,
            epochs=EPOCHS,
            kills=KILLS_PER_JOB,
            chance=0.02,
            seed=seed,
            launcher=True,
            scale_servers="--servers" in way,
        )
        while ended.code == -signal.SIGKILL:
            launchers += 1
            ended = runner.paceline("resume", "--json", str(ended.directory))
        deaths = Counter(str(event["role"]) for event in ended.events if event.get("kind") == "died")
        deaths["launcher"] = launchers
        if ended.code:
            return f"exit {ended.code}: {ended.err[-2000:]}", deaths
        counts = kills.read_counts(ended, way.split()[1])
        return "" if counts == [EPOCHS] * SAMPLES else f"{sum(c != EPOCHS for c in counts)} counts are off", deaths
    except AssertionError as error:
        return str(error)[-2000:], Counter()
    finally:
        runner.close()


if __name__ == "__main__":
    sys.exit(main())
