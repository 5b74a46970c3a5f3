"""Compares runs by speed, loss and waiting time. Runs that differ only in their seed count as one configuration.

Each loss curve is smoothed over the same window, 5 % of the samples of the shortest run, so all curves are equally
smooth.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

import numpy as np

from paceline import config_file
from paceline.errors import UsageError
from paceline.paces import parse_pace
from paceline.report.run_directories import RunFiles
from paceline.report.series import FloatColumn, Series, final_loss, read_series

CLEAR_GAIN = 1.1  # the winner must be this many times as fast on average, and each of its runs must beat all others
_SMOOTH = 0.05  # width of the loss's moving average, as a fraction of the samples of the shortest run
_OF_ONE_RUN = ("name", "seed", "run_dir")  # settings that may differ between runs of the same configuration


class RunCurve(NamedTuple):
    """The loss curve and speed of one run.

    ``loss[i]`` is the moving average of the loss after ``time_s[i]`` seconds and ``trained[i]`` samples (or steps); NaN
    if unknown. ``shares``: the fractions of the workers' time spent computing, exchanging gradients and waiting.
    """

    run: RunFiles
    time_s: FloatColumn
    trained: FloatColumn
    loss: FloatColumn
    samples_per_s: float
    final_loss: float | None
    shares: tuple[float, ...]


class Comparison(NamedTuple):
    """The result of comparing runs.

    ``ways`` maps the name of each configuration to its runs. ``common`` is the length of the shortest run, in ``unit``
    (samples or steps). ``goal`` is the lowest loss that every run has reached; None if a run logged no loss.
    """

    ways: dict[str, list[RunCurve]]
    common: int
    unit: str
    goal: float | None

    def table(self) -> dict[str, dict[str, list[float | None]]]:
        """Returns configuration name -> metric name (speed, loss, ...) -> a list with one value for each run."""
        return {
            name: {
                "samples_per_s": [curve.samples_per_s for curve in curves],
                "loss": [curve.final_loss for curve in curves],
                "loss_at_common": [_last(curve.loss[curve.trained <= self.common]) for curve in curves],
                "seconds_to_common_loss": [self._seconds_to_goal(curve) for curve in curves],
                "waiting": [curve.shares[-1] for curve in curves],
            }
            for name, curves in self.ways.items()
        }

    def _seconds_to_goal(self, curve: RunCurve) -> float | None:
        return None if self.goal is None else float(curve.time_s[curve.loss <= self.goal][0])


def compare(runs: Sequence[RunFiles]) -> Comparison:
    """Reads the runs' metrics and groups the runs by configuration. Raises UsageError if a run has no steps, or no
    readable config.toml."""
    read = [read_series(run.directory / "metrics.jsonl") for run in runs]
    if idle := next((run.name for run, series in zip(runs, read, strict=True) if not len(series.step)), ""):
        raise UsageError(f"run {idle!r} has finished no step, so it cannot be compared", fix="paceline runs list")
    unit = "samples" if all(series.samples[-1] for series in read) else "steps"
    common = min(float((series.samples if unit == "samples" else series.step)[-1]) for series in read)
    curves = [_curve(run, series, unit, common) for run, series in zip(runs, read, strict=True)]
    lowest = max(min(curve.loss[np.isfinite(curve.loss)], default=math.inf) for curve in curves)
    ways = {name: [curves[place] for place in places] for name, places in _ways(runs).items()}
    return Comparison(ways, int(common), unit, float(lowest) if lowest < math.inf else None)


def _curve(run: RunFiles, series: Series, unit: str, common: float) -> RunCurve:
    trained = series.samples if unit == "samples" else series.step
    ended_s = float(series.time_s[-1])
    # Training time in seconds, from the first batch on, without the start of the processes
    seconds = (run.summary.seconds if run.summary else 0.0) or ended_s - float(series.time_s[0])
    return RunCurve(
        run,
        series.time_s - ended_s + seconds,
        trained,
        running_loss(series, trained, _SMOOTH * common),
        float(series.samples[-1]) / seconds if seconds else 0.0,
        final_loss(series) if series.losses.any() else None,
        tuple(series.shares().values()),
    )


def _last(losses: FloatColumn) -> float | None:
    known = losses[np.isfinite(losses)]
    return float(known[-1]) if len(known) else None


def running_loss(series: Series, trained: FloatColumn, window: float) -> FloatColumn:
    """Returns the moving average of the loss over the last ``window`` samples. It is NaN before ``window`` samples have
    been trained on, and where no loss was logged within the window."""
    first = np.searchsorted(trained, trained - window, side="right")
    count, total = (np.append(0.0, np.cumsum(column)) for column in (series.losses, series.loss_sum))
    losses = count[1:] - count[first]
    mean = (total[1:] - total[first]) / np.maximum(losses, 1.0)
    return np.where((losses > 0) & (trained >= window), mean, np.nan)


def advice(found: Comparison) -> str:
    """Returns a sentence that names the configuration that first reaches the lowest loss common to all runs, or says
    why there is no clear winner. Recommends the winner only if each configuration has several runs. Returns "" if there
    is only one configuration."""
    if len(found.ways) < 2:
        return ""
    if found.goal is None:
        return "only the speeds can be compared; for losses and a plot of them, call run.log(loss=loss) in the script"
    times = {name: [s for s in row["seconds_to_common_loss"] if s is not None] for name, row in found.table().items()}
    best, *others = sorted(times, key=lambda name: fmean(times[name]))
    loss = f"a loss of {found.goal:.3g}"
    near = [best, *(name for name in others if not _is_clear(times[best], times[name]))]
    if len(near) > 1:
        plain = [name for name in near if name.startswith("sync")]
        also = f"; use {plain[0]}, whose result does not depend on timing" if plain else ""
        return f"no clear winner: {', '.join(near[:-1])} and {near[-1]} reach {loss} in about the same time{also}"
    gain = fmean(times[others[0]]) / max(fmean(times[best]), 1e-9)
    result = f"reached {loss} {gain:.1f} times as fast as {others[0]}, the second best"
    if min(map(len, times.values())) < 2:
        return f"no recommendation from one seed: {best} {result}; confirm that with paceline compare --seeds 3"
    return f"use {best}: it {result}"


def _is_clear(faster: Sequence[float], slower: Sequence[float]) -> bool:
    return max(faster) < min(slower) and CLEAR_GAIN * fmean(faster) < fmean(slower)


def notes(found: Comparison) -> list[str]:
    """Returns caveats to print below the comparison table, such as that all seeds gave the same losses."""
    runs = [curve.run for curves in found.ways.values() for curve in curves]
    infos, fixed = [run.info for run in runs if run.info], {run.setting("batches_per_step") for run in runs}
    told = []
    if fixed != {None}:
        if len(fixed) == 1 and len({info.workers for info in infos}) > 1:
            told.append("with --batches-per-step, the number of workers changes only the speed, not the weights")
    elif len({1 if parse_pace(info.pace).applies_on_arrival else info.workers for info in infos}) > 1:
        told.append(
            "async and bounded update the model after each batch, other paces after a batch of each worker; "
            "to get as many updates there, divide batch_size by the number of workers"
        )
    for name, (first, *others) in found.ways.items():
        if others and all(np.array_equal(first.loss, other.loss, equal_nan=True) for other in others):
            told.append(f"all seeds gave the same losses at {name}: the script seems to set its own seed")
    return told


def _ways(runs: Sequence[RunFiles]) -> dict[str, list[int]]:
    """Groups runs that differ only in their seed. Maps the name of each group to the indices of its runs.

    The name lists the synchronization mode and the settings that differ between groups. A run that repeats both the
    settings and the seed of an earlier run gets a group of its own, with its folder's name added.
    """
    settings = [config_file.load(run.directory / "config.toml") for run in runs]
    keys = dict.fromkeys(key for own in settings for key in own if key not in (*_OF_ONE_RUN, "pace", "assign"))
    differing = [key for key in keys if any(own.get(key) != settings[0].get(key) for own in settings)]
    found, seeds = dict[str, list[int]](), set[tuple[str, object]]()
    for place, own in enumerate(settings):
        name = ", ".join([str(own.get("pace")), *(_said(key, own.get(key)) for key in differing)])
        if (name, own.get("seed")) in seeds:
            name += f" ({runs[place].name})"
        seeds.add((name, own.get("seed")))
        found.setdefault(name, []).append(place)
    return found


def _said(key: str, value: object) -> str:
    if key in ("workers", "servers"):
        return f"{value} {key}"[: None if value != 1 else -1]
    if isinstance(value, tuple):
        return shlex.join(value) or "no arguments"
    return f"{key.replace('_', '-')} {'default' if value is None else value}"
