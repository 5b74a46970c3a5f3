"""Counts a run's steps and samples. Agents use the counts to choose between two coordinators after a partition."""

from __future__ import annotations

from itertools import islice, takewhile
from pathlib import Path

from paceline.events import Metric, Record, Started, read_records
from paceline.starters.agent.agent_messages import TrainingProgress

_METRICS_PER_POLL = 10_000  # reading this many records takes about 20 ms


class ProgressCounter:
    """Counts the run's steps and samples. Reads the metrics from before a resume in chunks, so that a failover need
    not wait for the whole file."""

    def __init__(self, run_directory: Path) -> None:
        metrics = read_records(run_directory / "metrics.jsonl", Metric)
        self._earlier_metrics = takewhile(lambda metric: metric.step <= self._resume_step, metrics)
        self._resume_step = 0
        self._samples_before_resume = 0
        self._progress_since_resume: TrainingProgress | None = None

    def add_record(self, record: Record) -> None:
        if isinstance(record, Started):
            self._resume_step = record.step
            self._progress_since_resume = TrainingProgress(self._resume_step, 0)
        elif isinstance(record, Metric) and (progress := self._progress_since_resume) is not None:
            self._progress_since_resume = TrainingProgress(record.step, progress.samples + max(record.samples, 1))

    def poll(self) -> TrainingProgress | None:
        """Returns the run's progress; None until the run has started and all earlier metrics are read."""
        if (progress := self._progress_since_resume) is None:
            return None
        samples = [max(metric.samples, 1) for metric in islice(self._earlier_metrics, _METRICS_PER_POLL)]
        self._samples_before_resume += sum(samples)
        if len(samples) == _METRICS_PER_POLL:
            return None
        return TrainingProgress(progress.step, self._samples_before_resume + progress.samples)
