"""Reads metrics.jsonl as a few thousand bins of consecutive steps, and smooths the loss."""

from __future__ import annotations

import math
from array import array
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import numpy as np

from paceline.events import Metric, read_records

MAX_BINS = 3000  # twice the plot's width in pixels
FloatColumn: TypeAlias = "np.ndarray[Any, np.dtype[np.float64]]"


class Series(NamedTuple):
    """A run's metrics as arrays, with one element for each bin of consecutive steps.

    ``losses`` counts the losses in the bin; ``loss_sum``, ``low`` and ``high`` are their sum, minimum and maximum.
    ``step``, ``time_s``, ``samples`` and ``epoch`` are the run's counters at the end of the bin. The last three fields
    are the seconds that the workers spent on each activity during the bin.
    """

    step: FloatColumn
    losses: FloatColumn
    loss_sum: FloatColumn
    low: FloatColumn
    high: FloatColumn
    time_s: FloatColumn
    samples: FloatColumn
    epoch: FloatColumn
    computing_s: FloatColumn
    waiting_s: FloatColumn
    exchanging_s: FloatColumn

    def shares(self) -> dict[str, float]:
        """Returns the fractions (0 to 1) of the workers' time spent computing, exchanging gradients and waiting."""
        times = {name: float(getattr(self, f"{name}_s").sum()) for name in ("computing", "exchanging", "waiting")}
        return {name: time / (sum(times.values()) or 1.0) for name, time in times.items()}


def read_series(path: Path, most: int = MAX_BINS) -> Series:
    """Reads metrics.jsonl as at most ``most`` bins of consecutive steps; none if the file is missing. Several
    lines of one step, as after an epoch, share a bin."""
    values = array("d")
    for one in read_records(path, Metric):
        logged = math.nan if one.loss is None else one.loss
        spent = one.computing_s, one.waiting_s, one.exchanging_s
        values.extend((one.step, logged, one.time_s, one.samples, one.epoch, *spent))
    step, loss, time_s, samples, epoch, *times = np.array(values).reshape(-1, 8).T
    steps = np.flatnonzero(np.diff(step, prepend=-1))  # index of each step's first line
    starts = steps[:: max(1, math.ceil(len(steps) / most))]
    if not len(starts):
        return Series(*[step] * len(Series._fields))
    known, ends = np.isfinite(loss), np.append(starts[1:], len(step)) - 1
    return Series(
        step[ends],
        np.add.reduceat(known.astype(float), starts),
        np.add.reduceat(np.where(known, loss, 0.0), starts),
        np.minimum.reduceat(np.where(known, loss, np.inf), starts),
        np.maximum.reduceat(np.where(known, loss, -np.inf), starts),
        time_s[ends],
        np.cumsum(samples)[ends],
        epoch[ends],
        *(np.add.reduceat(time, starts) for time in times),
    )


def read_gradients(path: Path) -> dict[str, list[tuple[int, float]]]:
    """Returns the steps and gradient norms of each layer, in the order of the model. Skips norms that are 0 or
    infinite."""
    layers: dict[str, list[tuple[int, float]]] = {}
    for one in read_records(path, Metric):
        for layer, norm in one.gradients.items():
            layers.setdefault(layer, []).extend([(one.step, norm)] if norm else [])
    return layers


def smoothed(values: FloatColumn) -> FloatColumn:
    """Returns an exponential moving average over 2 % of the series. Averages in both directions, to avoid lag."""
    keep = 1.0 - 1.0 / max(1.0, 0.02 * len(values))
    for _ in range(2):
        mean, weight, means = 0.0, 0.0, []
        for value in values:
            mean = keep * mean + (1.0 - keep) * value
            weight = keep * weight + (1.0 - keep)
            means.append(mean / weight)
        values = np.array(means[::-1])
    return values


def final_loss(series: Series) -> float:
    """Returns the mean loss of the last 5 % of the steps, as in summary.json, or else the last logged loss.

    Returns NaN if the loss became NaN or infinite. metrics.jsonl omits such losses, so they are inferred: the run ends
    with more steps without a loss than it ever had in a row before.
    """
    step, losses = series.step, series.losses
    last = (losses > 0) & (step > step[-1] - (step[-1] - step[0] + 1) // 20)
    if not last.any():
        known = step[losses > 0]
        if step[-1] - known[-1] > np.diff(known, prepend=0).max():
            return math.nan
        last = step == known[-1]
    return float(series.loss_sum[last].sum() / losses[last].sum())
