"""Reads the step times of real runs, from which ``paceline simulate`` estimates the speed of more workers."""

from __future__ import annotations

import math
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from paceline import config_file
from paceline.cli.planning.scaling_simulation import Cluster, MeasuredSteps
from paceline.errors import PacelineError, UsageError
from paceline.paces import Pace, Quorum, parse_pace
from paceline.report.run_directories import RunFiles
from paceline.report.series import read_series

MAX_STEPS = 2000
MIN_STEPS = 20
_LATEST = 50  # how many of the newest runs are searched for runs of the same script
_ALIKE = 1.1  # two runs are comparable if their mean batch sizes differ by at most this factor (last batches vary)
_USUAL = {"engine": "local", "servers": 0, "layout": "none", "balance": False, "slow": None, "batches_per_step": None}


class MeasuredRun(NamedTuple):
    """The measurements of one real run.

    ``cluster``: the numbers of workers and cores. ``batch``: one worker's samples per step. ``steps``: a worker's step
    times, corrected as if it shared no core with other workers. ``steps`` is None unless the run is ``sync`` with 1 or
    2 workers, because metrics.jsonl has only means over all workers.
    """

    files: RunFiles
    pace: Pace
    threads: int
    cluster: Cluster
    samples_per_s: float
    batch: float
    steps: MeasuredSteps | None


def newest_alike(runs: Sequence[RunFiles]) -> list[RunFiles]:
    """Returns the newest run, plus the same script's newest ``sync`` run for every different worker count. ``runs``
    must be sorted oldest first."""
    found, wanted = dict[int, RunFiles](), None
    for run in reversed(runs[-_LATEST:]):
        with suppress(PacelineError):
            settings = config_file.load(run.directory / "config.toml")
            own = [settings.get(name) for name in ("script", "args", "threads", "batches_per_step")]
            if run.info is not None and (wanted is None or (own == wanted and run.info.pace == "sync")):
                wanted = own
                found.setdefault(run.info.workers, run)
    return list(found.values())


def read_measured(runs: Sequence[RunFiles]) -> list[MeasuredRun]:
    """Reads the timings of the runs. Raises UsageError if the runs are not comparable, or if none is a ``sync`` run
    with 1 or 2 workers, the only kind whose step times can be replayed."""
    settings = [config_file.load(run.directory / "config.toml") for run in runs]
    fix = measuring(settings[0])
    for key in ("script", "args"):
        if any(own.get(key) != settings[0].get(key) for own in settings):
            raise UsageError(f"the runs have different {key}", why="only the number of workers may differ", fix=fix)
    found = [_read(run, own, fix) for run, own in zip(runs, settings, strict=True)]
    if len({run.threads for run in found}) > 1:
        why = "torch threads of each worker: " + ", ".join(f"{run.files.name} {run.threads}" for run in found)
        raise UsageError("the runs have different threads", why=why, fix=fix)
    if max(run.batch for run in found) > _ALIKE * min(run.batch for run in found):
        batches = ", ".join(f"{run.files.name} {run.batch:.0f} samples" for run in found)
        why = f"in each step, a worker trains on: {batches}"
        raise UsageError("the runs have batches of different size", why=why, fix="do not divide batch_size by workers")
    if not any(run.steps for run in found):
        why = "runs with more workers, or at other paces, save only mean times"
        raise UsageError("no run has 1 or 2 workers and pace sync", why=why, fix=fix)
    return found


def measuring(settings: Mapping[str, object]) -> str:
    """Returns the command that trains the script with 1, 2 and 4 workers."""
    script, args = settings.get("script") or "train.py", settings.get("args")
    words = [str(script), *(map(str, args) if isinstance(args, tuple) else ())]
    return shlex.join(["paceline", "compare", "--pace", "sync", "--workers", "1,2,4", "--threads", "1", *words])


def _read(run: RunFiles, settings: Mapping[str, object], fix: str) -> MeasuredRun:
    if run.info is None:
        raise UsageError(f"run {run.name!r} cannot be read", why="run.json is damaged", fix="paceline runs list")
    pace, workers = parse_pace(run.info.pace), run.info.workers
    unusual = [f"{key} {settings[key]}" for key, usual in _USUAL.items() if settings.get(key, usual) != usual]
    if isinstance(pace, Quorum) or unusual:
        raise UsageError(f"run {run.name!r} has {[*unusual, f'pace {pace}'][0]}, which cannot be simulated", fix=fix)

    series = read_series(run.directory / "metrics.jsonl", most=sys.maxsize)
    # Skips the first step of each epoch, which waits for the data loader
    kept = np.flatnonzero(np.diff(series.epoch, prepend=0.0) == 0)
    kept = kept[len(kept) // 10 :][-MAX_STEPS // workers :]
    samples = np.diff(series.samples, prepend=0.0)[kept]
    if len(kept) < MIN_STEPS or not samples.any():
        raise UsageError(f"run {run.name!r} is too short", why=f"at least {2 * MIN_STEPS} steps are needed", fix=fix)
    computing, waiting, exchanging = series.computing_s[kept], series.waiting_s[kept], series.exchanging_s[kept]

    cores = int(run.info.machines[0]["cores"]) if run.info.machines else workers
    threads = settings.get("threads")
    threads = threads if isinstance(threads, int) else max(1, cores // workers)
    cores = max(cores // threads, 1)  # from here on, ``cores`` is how many workers can compute at the same time
    turns, batch = math.ceil(workers / cores), float(samples.mean()) / workers
    steps = None
    if workers <= 2 and str(pace) == "sync":
        # In each step, the faster of two workers waits for the other. The metrics do not say which one was faster, so
        # assume that they alternate.
        apart = (workers - 1) * waiting * (-1.0) ** np.arange(len(kept))
        each = np.concatenate([computing + apart, computing - apart][:workers])
        steps = MeasuredSteps(np.maximum(each, 0.0) / turns, float(exchanging.mean()) / turns, batch)
    speed = float(samples.sum() / (computing + waiting + exchanging).sum())
    return MeasuredRun(run, pace, threads, Cluster(workers, cores=cores), speed, batch, steps)
