"""Writes the files of a run's directory during the run:

run.json  config.toml  metrics.jsonl  events.jsonl  summary.json  logs/  plots/
"""

from __future__ import annotations

import contextlib
import math
import platform
import subprocess
from array import array
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path

import msgspec

from paceline import events
from paceline.config import Job
from paceline.core.launcher.energy import UsedEnergy
from paceline.core.launcher.run_files import LineWriter, cut_to_whole_lines, overwrite, replace_file
from paceline.errors import HostError
from paceline.system.machine_limits import usable_cores

_FLUSH_RECORDS = 256
_NAME_BYTES = 200  # limit on the script's name within the run folder's name (file names have at most 255 bytes)


class Recorder:
    """Writes each record to a file in ``directory``, then calls ``show``, which displays the record to the user.

    ``resume``: the step from which a run is resumed; metrics of later steps are removed. ``offset_s``: for how many
    seconds the run had trained before the resume.
    """

    def __init__(
        self,
        job: Job,
        directory: Path,
        show: Callable[[events.Record], None],
        argv: Sequence[str],
        resume: int | None = None,
    ) -> None:
        self._job, self._show, self.directory = job, show, directory
        for name in ("logs", "plots"):
            (self.directory / name).mkdir(exist_ok=True)
        self._encoder = msgspec.json.Encoder()
        metrics, told = self.directory / "metrics.jsonl", self.directory / "events.jsonl"
        known = events.read_records(metrics, events.Metric)
        kept = (metric for metric in known if resume is not None and metric.step <= resume)
        replace_file(metrics, (self._encoder.encode(metric) + b"\n" for metric in kept))
        cut_to_whole_lines(told)
        self._metrics, self._events = LineWriter(metrics), LineWriter(told)
        self._unwritten: list[tuple[bytes, events.Metric]] = []
        self._losses = array("d")  # the loss of each step; 10 million steps take 80 MB
        self._totals = [0.0, 0.0, 0.0]
        self._samples = self._steps = self._epochs = self._bytes = 0
        self._last_s = self._staleness = 0.0
        self._values: dict[str, float | None] = {}  # the last value that the script has logged, by name
        self._lines = self._dropped = 0
        self.slow_worker = ""
        self.summary: events.Summary | None = None  # set by ``close``
        first_s: float | None = None  # ``time_s`` of the first metric from before the resume, if there is one
        self._samples_of_epochs = Counter[int]()  # epoch -> number of samples trained on before the resume
        for metric in events.read_records(metrics, events.Metric):
            self._count(metric)
            self._samples_of_epochs[metric.epoch] += metric.samples
            first_s = metric.time_s if first_s is None else first_s
        self._samples_before, self._used = self._samples, UsedEnergy() if job.engine == "local" else None
        self.offset_s = self._last_s
        self._before_s = self.offset_s - (first_s or 0.0)
        self.info = events.RunInfo(
            run=self.directory.name,
            status="starting",
            argv=list(argv),
            seed=job.seed,
            pace=str(job.pace),
            workers=job.workers,
            servers=job.servers,
            engine=job.engine,
            git=_commit(),
            machines=[{"host": platform.node(), "cores": usable_cores(), "system": platform.system()}],
            started=datetime.now().astimezone().isoformat(timespec="seconds"),
        )
        self.write_info()

    @property
    def diverges(self) -> bool:
        """True if the newest loss is NaN or infinite."""
        return bool(self._losses) and not math.isfinite(self._losses[-1])

    def write_info(self) -> None:
        with contextlib.suppress(OSError):
            overwrite(self.directory / "run.json", self._encoder.encode(self.info))

    @property
    def write_error(self) -> OSError | None:
        """The error that currently prevents writing metrics or events, or None. Unwritten lines are retried later."""
        return self._metrics.error or self._events.error

    def write(self, record: events.Record) -> None:
        """Writes a record to its file and shows it. Metrics wait for ``flush``, which writes many at once."""
        if isinstance(record, events.Metric):
            self._unwritten.append((self._encoder.encode(record) + b"\n", record))
            self._count(record)
            if len(self._unwritten) >= _FLUSH_RECORDS:
                self.flush()
            return
        self.flush()
        if isinstance(record, events.Epoch):
            record = msgspec.structs.replace(record, samples_done=self._samples_of_epochs.pop(record.epoch, 0))
        if isinstance(record, events.Notice | events.Wrapped | events.Epoch):
            self._events.write(self._encoder.encode(record) + b"\n")
        self._show(record)

    def flush(self) -> None:
        if self._used is not None:
            self._used.meter.read()
        if self._unwritten:
            unwritten, self._unwritten = self._unwritten, []
            self._metrics.write(b"".join(line for line, _ in unwritten))
            for _, metric in unwritten:
                self._show(metric)

    def close(self, status: str, reason: str, exit_code: int, begun_s: float) -> events.Summary:
        """Writes summary.json, and the run's status to run.json. ``begun_s``: seconds until the first batch began."""
        seconds = max(self._last_s - begun_s, 0.0) + self._before_s if self._steps else 0.0
        busy, last = sum(self._totals), self._losses[-max(1, len(self._losses) // 20) :]
        summary = events.Summary(
            run=str(self.directory),
            status=status,
            pace=str(self._job.pace),
            workers=self.info.workers,
            servers=self.info.servers,
            steps=self._steps,
            samples=self._samples,
            seconds=round(seconds, 6),
            samples_per_s=round(self._samples / seconds, 3) if seconds else 0.0,
            loss=sum(last) / len(last) if last else None,
            waiting=round(self._totals[1] / busy, 4) if busy else 0.0,
            bytes_sent=self._bytes,
            epochs=self._epochs,
            reason=reason,
            exit_code=exit_code,
            staleness=round(self._staleness / self._lines, 3) if self._lines else 0.0,
            dropped=self._dropped,
            values=self._values,
            **(self._used.for_samples(self._samples - self._samples_before) if self._used is not None else {}),
            slow_worker=self.slow_worker,
        )
        self.flush()
        self._metrics.close()
        with contextlib.suppress(OSError):
            replace_file(self.directory / "summary.json", [self._encoder.encode(summary)])
        self.summary = summary
        self.info.status, self.info.exit_code = status, exit_code
        self.write_info()
        self._show(summary)
        self._events.close()
        return summary

    def _count(self, metric: events.Metric) -> None:
        self._steps = metric.step
        self._lines += not events.is_after_epoch(metric)
        self._values |= metric.values
        self._staleness += metric.staleness
        self._dropped += metric.dropped
        self._samples += metric.samples
        self._epochs = max(self._epochs, metric.epoch)
        self._bytes += metric.bytes_sent
        self._last_s = max(self._last_s, metric.time_s)
        if metric.loss is not None:
            self._losses.append(metric.loss)
        for place, value in enumerate((metric.computing_s, metric.waiting_s, metric.exchanging_s)):
            self._totals[place] += value


def new_directory(job: Job) -> Path:
    """Creates the directory of a new run, and returns its path. Raises HostError."""
    name = job.name.encode()[:_NAME_BYTES].decode(errors="ignore")
    stem = f"{datetime.now():%Y%m%d-%H%M}-{name}-{str(job.pace).replace(':', '')}"
    try:
        job.run_dir.mkdir(parents=True, exist_ok=True)
        for number in range(1, 10_000):
            path = job.run_dir / (stem if number == 1 else f"{stem}-{number}")
            try:
                path.mkdir()
            except FileExistsError:
                continue
            return path
    except OSError as error:
        raise HostError(
            f"cannot make a folder for this run in {job.run_dir}: {error.strerror}",
            options={"run_dir": Path.home() / "runs"},
        ) from None
    raise HostError(f"{job.run_dir} holds 10,000 runs of this minute", options={"run_dir": "runs2"})


def _commit() -> str | None:
    try:
        done = subprocess.run(["git", "rev-parse", "HEAD"], capture_output=True, text=True, timeout=2, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return None
    return done.stdout.strip() or None
