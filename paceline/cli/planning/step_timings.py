"""Reads the step times of real runs, from which ``paceline simulate`` estimates the speed of more workers."""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from paceline.cli.planning.scaling_simulation import SimulatedCluster, StepTimeTrace
from paceline.config import config_file
from paceline.errors import PacelineError, UsageError
from paceline.paces import Pace, Quorum, parse_pace
from paceline.report.metric_series import read_metric_series
from paceline.report.run_directories import RunDirectoryContents
from paceline.system.shell_words import join_words

MAX_STEPS = 2000
MIN_STEPS = 20
_MAX_RUNS_SEARCHED = 50  # how many of the newest runs are searched for runs of the same script
# Two runs are comparable if their mean batch sizes differ by at most this factor (last batches vary).
_MAX_BATCH_SIZE_RATIO = 1.1
_REQUIRED_SETTINGS = {
    "engine": "local",
    "servers": 0,
    "layout": "none",
    "balance": False,
    "slow": None,
    "batches_per_step": None,
}


class MeasuredRun(NamedTuple):
    """The measurements of one real run.

    ``cluster``: the numbers of workers and cores. ``batch_size``: one worker's samples per step. ``step_trace``: a
    worker's step times, adjusted to what they would be on a core of its own. ``step_trace`` is None unless the run is
    ``sync`` with 1 or 2 workers, because metrics.jsonl has only means over all workers.
    """

    files: RunDirectoryContents
    pace: Pace
    threads: int
    cluster: SimulatedCluster
    samples_per_s: float
    batch_size: float
    step_trace: StepTimeTrace | None


def latest_comparable_runs(runs: Sequence[RunDirectoryContents]) -> list[RunDirectoryContents]:
    """Returns the newest run and, for each other worker count, the newest ``sync`` run of the same script. ``runs``
    must be sorted oldest first."""
    run_by_workers = dict[int, RunDirectoryContents]()
    reference = None
    for run in reversed(runs[-_MAX_RUNS_SEARCHED:]):
        with suppress(PacelineError):
            settings = config_file.load_config(run.directory / "config.toml")
            signature = [settings.get(name) for name in ("script", "args", "threads", "batches_per_step")]
            if run.info is not None and (reference is None or (signature == reference and run.info.pace == "sync")):
                reference = signature
                run_by_workers.setdefault(run.info.workers, run)
    return list(run_by_workers.values())


def read_measured_runs(runs: Sequence[RunDirectoryContents]) -> list[MeasuredRun]:
    """Reads the timings of the runs. Raises UsageError if the runs are not comparable, or if none is a ``sync`` run
    with 1 or 2 workers, the only kind whose step times can be replayed."""
    settings = [config_file.load_config(run.directory / "config.toml") for run in runs]
    fix = suggested_measurement_command(settings[0])
    for key in ("script", "args"):
        if any(run_settings.get(key) != settings[0].get(key) for run_settings in settings):
            raise UsageError(f"the runs have different {key}", why="only the number of workers may differ", fix=fix)
    measured_runs = [
        _read_measured_run(run, run_settings, fix) for run, run_settings in zip(runs, settings, strict=True)
    ]
    if len({run.threads for run in measured_runs}) > 1:
        why = "torch threads of each worker: " + ", ".join(f"{run.files.name} {run.threads}" for run in measured_runs)
        raise UsageError("the runs have different threads", why=why, fix=fix)
    if max(run.batch_size for run in measured_runs) > _MAX_BATCH_SIZE_RATIO * min(
        run.batch_size for run in measured_runs
    ):
        batches = ", ".join(f"{run.files.name} {run.batch_size:.0f} samples" for run in measured_runs)
        why = f"in each step, a worker trains on: {batches}"
        raise UsageError("the runs have batches of different size", why=why, fix="do not divide batch_size by workers")
    if not any(run.step_trace for run in measured_runs):
        why = "runs with more workers, or in other modes, save only mean times"
        raise UsageError("no run has 1 or 2 workers and --pace sync", why=why, fix=fix)
    return measured_runs


def suggested_measurement_command(settings: Mapping[str, object]) -> str:
    """Returns the command that trains the script with 1, 2 and 4 workers."""
    script = settings.get("script") or "SCRIPT"
    args = settings.get("args")
    words = [str(script), *(map(str, args) if isinstance(args, tuple) else ())]
    return join_words(["paceline", "compare", "--pace", "sync", "--workers", "1,2,4", "--threads", "1", *words])


def _read_measured_run(run: RunDirectoryContents, settings: Mapping[str, object], fix: str) -> MeasuredRun:
    if run.info is None:
        raise UsageError(f"run {run.name!r} cannot be read", why="run.json is damaged", fix="paceline runs list")
    pace = parse_pace(run.info.pace)
    workers = run.info.workers
    unsupported = [
        f"{key} {settings[key]}"
        for key, required in _REQUIRED_SETTINGS.items()
        if settings.get(key, required) != required
    ]
    if isinstance(pace, Quorum) or unsupported:
        raise UsageError(
            f"run {run.name!r} has {[*unsupported, f'pace {pace}'][0]}, which cannot be simulated", fix=fix
        )

    series = read_metric_series(run.directory / "metrics.jsonl", max_bins=sys.maxsize)
    # Skips the first step of each epoch, which waits for the data loader
    step_indices = np.flatnonzero(np.diff(series.epoch, prepend=0.0) == 0)
    step_indices = step_indices[len(step_indices) // 10 :][-MAX_STEPS // workers :]
    samples = np.diff(series.samples, prepend=0.0)[step_indices]
    if len(step_indices) < MIN_STEPS or not samples.any():
        raise UsageError(f"run {run.name!r} is too short", why=f"at least {2 * MIN_STEPS} steps are needed", fix=fix)
    computing = series.computing_s[step_indices]
    waiting = series.waiting_s[step_indices]
    exchanging = series.exchanging_s[step_indices]

    cores = int(run.info.machines[0]["cores"]) if run.info.machines else workers
    threads = settings.get("threads")
    threads = threads if isinstance(threads, int) else max(1, cores // workers)
    cores = max(cores // threads, 1)  # from here on, ``cores`` is how many workers can compute at the same time
    workers_per_core = math.ceil(workers / cores)
    batch = float(samples.mean()) / workers
    steps = None
    if workers <= 2 and str(pace) == "sync":
        # In each step, the faster of two workers waits for the other. The metrics do not say which one was faster, so
        # assume that they alternate.
        skew = (workers - 1) * waiting * (-1.0) ** np.arange(len(step_indices))
        compute_times = np.concatenate([computing + skew, computing - skew][:workers])
        steps = StepTimeTrace(
            np.maximum(compute_times, 0.0) / workers_per_core, float(exchanging.mean()) / workers_per_core, batch
        )
    speed = float(samples.sum() / (computing + waiting + exchanging).sum())
    return MeasuredRun(
        run, pace, threads, SimulatedCluster(workers, num_cores_shared_by_workers=cores), speed, batch, steps
    )
