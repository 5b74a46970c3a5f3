"""Merges the metrics of all workers into one record per step.

For each step, each worker sends 15 float64 values: the fields of ``Row``, without ``stepped``.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import astuple, dataclass, field

from paceline.events import Metric

ROW = struct.Struct("=15d")
GRADIENT = "gradient/"  # prefix of the metric names under which workers log each layer's gradient norm


@dataclass
class Row:
    """One worker's metrics of one step."""

    stepped: bool = False  # True once the step was applied; the script may log its loss later
    key: int = 0  # number of the step
    contributors: int = 0
    epoch: int = 0
    time_s: float = 0.0  # end of the step, on the host's monotonic clock
    steps: int = 0
    loss_sum: float = 0.0  # sum of loss * samples
    loss_samples: float = 0.0
    samples: float = 0.0
    computing_s: float = 0.0
    waiting_s: float = 0.0
    exchanging_s: float = 0.0
    staleness: float = 0.0  # steps that were applied between reading the parameters and applying the gradient
    dropped: int = 0  # number of gradients before this step that were not applied
    bytes_sent: int = 0  # number of bytes sent over networks
    round_samples: float = 0.0  # samples of all workers in this step; 0 if unknown

    def pack(self) -> bytes:
        _, *numbers = vars(self).values()
        return ROW.pack(*numbers)


@dataclass
class TimeBreakdown:
    """How one worker has spent its time."""

    steps: float = 0.0
    busy_s: float = 0.0
    waiting_s: float = 0.0
    exchanging_s: float = 0.0  # seconds spent exchanging gradients and parameters; included in ``busy_s``
    samples: float = 0.0

    def add(self, row: Row) -> None:
        self.steps += row.steps
        self.busy_s += row.computing_s + row.exchanging_s
        self.waiting_s += row.waiting_s
        self.exchanging_s += row.exchanging_s
        self.samples += row.samples

    def __sub__(self, before: TimeBreakdown) -> TimeBreakdown:
        return TimeBreakdown(*(now - then for now, then in zip(astuple(self), astuple(before), strict=True)))


def unpack(rows: bytes) -> Iterator[Row]:
    for numbers in ROW.iter_unpack(rows):
        yield Row(True, *numbers)


def seconds_a_step(rows: bytes) -> Iterator[float]:
    """Yields, for each row of metrics, the computing time per optimizer step."""
    for row in unpack(rows):
        yield row.computing_s / max(row.steps, 1.0)


@dataclass
class _Round:
    """The metrics of one step so far, and the workers that have sent them."""

    contributors: int
    rows: list[Row] = field(default_factory=list)
    workers: set[int] = field(default_factory=set)

    @property
    def epoch(self) -> int:
        return int(max(row.epoch for row in self.rows))

    def total(self, name: str) -> float:
        return float(sum(getattr(row, name) for row in self.rows))

    def mean(self, name: str) -> float:
        return self.total(name) / len(self.rows)


@dataclass
class _Behind:
    """Values that workers have logged after an epoch, before the next epoch began."""

    losses: dict[int, tuple[float, float]] = field(default_factory=dict)  # worker -> (loss, number of samples)
    values: dict[str, float | None] = field(default_factory=dict)  # name -> value logged by worker 0


class Merger:
    """Collects the workers' metrics in the launcher. Returns a step's record when all its workers have reported."""

    def __init__(self, started_s: float, *, after: int = 0, steps: int = 0) -> None:
        """For a resumed run, ``after`` is the last step number reported before, and ``steps`` the step count then."""
        self._started_s = started_s
        self._open: dict[int, _Round] = {}
        self._next = after + 1
        self._steps = steps
        self._values: dict[int, dict[str, float | None]] = {}
        # Step -> (layer name, gradient norm) pairs from all workers.
        self._gradients: dict[int, list[tuple[str, float]]] = {}
        self._behind: dict[int, _Behind] = {}  # epoch -> values logged after it
        self._time_s = 0.0  # seconds from the start of the run to the last reported step
        self._gaps = False
        # Steps that were reported with their full sample count, although some workers' metrics were missing.
        self._filled = set[int]()
        self._samples: dict[int, float] = {}  # worker -> number of samples that it has reported
        self._unreported = 0  # samples that dead workers have trained on and not reported
        self._epoch = 0  # highest epoch number in the records emitted so far
        self._told: dict[int, int] = {}  # worker -> the last step that it has reported
        self._shares_steps = False  # True if a step may have several gradients of one worker (``--pace async``)
        self.begun_s: float | None = None
        self.spent: dict[int, TimeBreakdown] = {}  # rank -> time spent computing, waiting and exchanging
        self.dropped: dict[int, int] = {}  # worker -> number of its gradients that came too late

    def add(self, rows: bytes, worker: int) -> None:
        for row in unpack(rows):
            key = int(row.key)
            self._told[worker] = max(key, self._told.get(worker, 0))
            merged = self._open.setdefault(key, _Round(int(row.contributors)))
            merged.rows.append(row)
            self._shares_steps |= worker in merged.workers
            merged.workers.add(worker)
            self._samples[worker] = self._samples.get(worker, 0.0) + row.samples
            self.spent.setdefault(worker, TimeBreakdown()).add(row)
            if row.dropped:
                self.dropped[worker] = self.dropped.get(worker, 0) + int(row.dropped)
            begun_s = row.time_s - row.computing_s - row.waiting_s - row.exchanging_s
            self.begun_s = min(begun_s, self.begun_s or begun_s)

    def log(self, step: int, values: dict[str, float]) -> None:
        """Records the values that worker 0 has logged in a step, or the per-layer gradient norms of any worker."""
        norms = {name.removeprefix(GRADIENT): value for name, value in values.items() if name.startswith(GRADIENT)}
        if norms:
            self._gradients.setdefault(step, []).extend(norms.items())
        else:
            self._values.setdefault(step, {}).update(values)

    def log_behind(self, epoch: int, worker: int, loss: float | None, samples: float, values: dict[str, float]) -> None:
        """Records values logged after an epoch: the last loss of each worker, other values of worker 0."""
        behind = self._behind.setdefault(epoch, _Behind())
        if loss is not None:
            behind.losses[worker] = (loss, samples)
        if worker == 0:
            behind.values.update(values)

    def lost(self, worker: int, trained_samples: int = 0) -> None:
        """Called when a worker has died, so its missing metrics will never come."""
        self._gaps = True
        self.add_unreported(worker, trained_samples)
        self.left(worker)

    def add_unreported(self, worker: int, trained_samples: int) -> None:
        """Counts the samples that a dead worker trained on but never reported.

        ``trained_samples`` is the worker's total since the start of the run; 0 if unknown.
        """
        missing = trained_samples - round(self._samples.get(worker, 0.0))
        if missing > 0:
            self._samples[worker] = trained_samples
            self._unreported += missing

    def left(self, worker: int) -> None:
        """Expects no more metrics from this worker."""
        self._told.pop(worker, None)

    def ready(self, *, everything: bool = False) -> Iterator[Metric]:
        """Yields the records of complete steps in order; with ``everything``, also of incomplete steps."""
        if self._unreported and self._steps:
            yield Metric(self._steps, self._epoch, self._time_s, None, self._unreported, 0.0, 0.0, 0.0)
            self._unreported = 0
        behind = 0
        if self._gaps:  # a worker has died, so some steps will never get all their reports
            whole = [key for key, merged in self._open.items() if len(merged.workers) >= merged.contributors]
            slowest = min(self._told.values(), default=0)
            # Steps below this number get no more reports: all live workers have reported later steps.
            behind = max(*whole, slowest, 0) if self._shares_steps else min(max(whole, default=0), slowest + 1)
        for key in sorted(self._open):
            merged = self._open[key]
            if not everything and key >= behind and (key != self._next or len(merged.rows) < merged.contributors):
                return
            yield from self._metrics_behind(before=merged.epoch)
            is_late = key < self._next  # this step was already reported, without this worker's metrics
            self._next = max(self._next, key + 1)
            yield self._metric(key, self._open.pop(key), is_late=is_late)
        if everything:
            yield from self._metrics_behind()

    def _metrics_behind(self, before: int | None = None) -> Iterator[Metric]:
        """Yields a record of the values logged after each epoch; with ``before``, only for earlier epochs."""
        for epoch in sorted(known for known in self._behind if before is None or known < before):
            behind = self._behind.pop(epoch)
            samples = sum(count for _, count in behind.losses.values())
            total = sum(loss * count for loss, count in behind.losses.values())
            if samples or behind.values:
                loss = total / samples if samples else None
                yield Metric(self._steps, epoch, self._time_s, loss, 0, 0.0, 0.0, 0.0, values=behind.values)

    def _metric(self, key: int, merged: _Round, *, is_late: bool) -> Metric:
        if not is_late:
            # The step count is at least ``key``, the step's number: a killed worker may have left steps unreported.
            self._steps = max(self._steps + int(max(row.steps for row in merged.rows)), key)
        samples, of_round = merged.total("samples"), max(row.round_samples for row in merged.rows)
        if key in self._filled:
            samples = 0.0
        elif len(merged.workers) < merged.contributors and of_round > samples:
            samples = of_round
            self._filled.add(key)
        time_s = round(max(row.time_s for row in merged.rows) - self._started_s, 6)
        self._time_s = max(self._time_s, time_s)
        self._epoch = max(self._epoch, merged.epoch)
        loss_samples = merged.total("loss_samples")
        return Metric(
            step=self._steps,
            epoch=merged.epoch,
            time_s=time_s,
            loss=merged.total("loss_sum") / loss_samples if loss_samples else None,
            samples=round(samples),
            computing_s=round(merged.mean("computing_s"), 6),
            waiting_s=round(merged.mean("waiting_s"), 6),
            exchanging_s=round(merged.mean("exchanging_s"), 6),
            bytes_sent=round(merged.total("bytes_sent")),
            staleness=round(merged.mean("staleness"), 3),
            dropped=round(merged.total("dropped")),
            values=self._values_up_to(key),
            gradients=self._gradients_up_to(key),
        )

    def _values_up_to(self, key: int) -> dict[str, float | None]:
        """Returns the values logged with ``run.log`` since the last record, up to step ``key``."""
        values: dict[str, float | None] = {}
        for known in sorted(known for known in self._values if known <= key):
            values |= self._values.pop(known)
        return values

    def _gradients_up_to(self, key: int) -> dict[str, float | None]:
        """Returns the mean of each layer's gradient norms over the workers, as measured since the last record."""
        norms: dict[str, list[float]] = {}
        for known in sorted(known for known in self._gradients if known <= key):
            for layer, norm in self._gradients.pop(known):
                norms.setdefault(layer, []).append(norm)
        return {layer: sum(measured) / len(measured) for layer, measured in norms.items()}
