"""Sends a run's metrics to experiment trackers (``--track``): TensorBoard, W&B, MLflow and Trackio.

Each tracker has its own thread, so a slow network delays neither training nor the printed progress.
"""

from __future__ import annotations

import os
import re
import shlex
import time
from collections import deque
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Any, NamedTuple, TypeAlias

from paceline.config import Job
from paceline.config_file import JOB_KEYS
from paceline.errors import UsageError, warning
from paceline.events import Metric, Notice, Record, Started, Summary

END_S = 60.0  # seconds that trackers get to upload their remaining metrics after training ends
_AGAIN_S = 60.0  # pause before a tracker that has failed is tried again
_MAX_STEPS = 100_000  # the most steps that are buffered for a slow or failing tracker; metrics.jsonl has them all
# Limits of MLflow (mlflow/utils/validation.py)
_MAX_METRICS = 1000  # the most metrics that MLflow accepts in one request
_MAX_CHARACTERS = 250  # the longest metric name that MLflow accepts

Points: TypeAlias = deque[tuple[int, dict[str, float]]]  # queue of (step number, metric name -> value) to be sent


class OpenTracker(NamedTuple):
    """An open run in an experiment tracker. ``log`` sends the queued metrics, and removes each step from the queue once
    it is sent. ``end`` closes the run."""

    log: Callable[[Points], None]
    end: Callable[[Summary], None]


class TrackedRun(NamedTuple):
    """The information needed to open a run in an experiment tracker. ``step`` is the first step to be logged: 1, or the
    first step after a resume."""

    directory: Path
    project: str
    settings: dict[str, Any]
    step: int


def tracked(job: Job, watch: Callable[[Record], None], argv: Sequence[str]) -> Callable[[Record], None]:
    """Wraps the event callback ``watch``, so that metrics also go to the job's experiment trackers. If a tracker fails,
    ``watch`` gets a warning. Raises UsageError if a tracker is not installed, or if W&B has no login."""
    for name in job.trackers:
        _check(name)
    trackers = [_Tracker(name, job, argv) for name in job.trackers]

    def seen(record: Record) -> None:
        watch(record)
        for tracker in trackers:
            tracker.track_record(record)
        until_s = time.monotonic() + END_S * isinstance(record, Summary)
        for tracker in trackers:
            if isinstance(record, Summary):
                tracker.thread.join(max(until_s - time.monotonic(), 0.0))
                if tracker.thread.is_alive():
                    tracker.lacks(f"it has not sent everything within {END_S:g} s")
            if tracker.warning:
                text, tracker.warning = tracker.warning, ""
                watch(Notice(0.0, "warning", text))

    return seen if trackers else watch


def _check(name: str) -> None:
    if find_spec(name) is None:
        raise UsageError(f"track is {name}, which is not installed", fix=f"pip install {name}")
    if name == "wandb" and os.environ.get("WANDB_MODE", "online") == "online":
        wandb = import_module("wandb")
        try:
            wandb.login(verify=False)  # on a terminal, asks for a key
        except wandb.Error as error:
            raise UsageError("W&B has no login", why=str(error), fix="wandb login; or WANDB_MODE=offline") from None


class _Tracker:
    def __init__(self, name: str, job: Job, argv: Sequence[str]) -> None:
        self.name, self._job, self._directory = name, job, Path()
        values = {key: job.setting(key) for key in JOB_KEYS} | {"command": shlex.join(argv)}
        self._settings = {key: value if isinstance(value, int | float) else str(value) for key, value in values.items()}
        self.warning = ""  # the next warning to show to the user; "" if there is none
        self._is_incomplete = False  # True once the user was warned that some metrics did not reach the tracker
        self._records: SimpleQueue[Metric | Summary] = SimpleQueue()
        self.thread = Thread(target=self._follow, name=f"paceline {name}", daemon=True)
        self.thread.start()

    def track_record(self, record: Record) -> None:
        if isinstance(record, Started):
            self._directory = Path(record.directory)
        elif isinstance(record, Metric | Summary) and self.thread.is_alive():
            self._records.put(record)

    def lacks(self, why: str) -> None:
        """Warns the user, only once, that some metrics do not reach the tracker."""
        if not self._is_incomplete:
            self._is_incomplete = True
            self.warning = warning(f"{self.name} does not get all figures of this run", why=why)

    def _follow(self) -> None:
        """Sends metrics to the tracker until the run ends. If the tracker fails, buffers them and retries every
        minute."""
        points: Points = deque(maxlen=_MAX_STEPS)
        tool: OpenTracker | None = None
        summary, again_s = None, 0.0
        while summary is None:
            summary = self._next(points)
            if not points or (summary is None and time.monotonic() < again_s):
                continue  # a run that fails before its first step leaves no trace in the tracker
            try:
                tool = tool or _TOOLS[self.name](
                    TrackedRun(self._directory, self._job.name, self._settings, points[0][0])
                )
                tool.log(points)
            except Exception as error:  # noqa: BLE001  whatever a tracker raises must not end the training
                self._failed(error, is_first=not again_s, is_last=summary is not None)
                again_s = time.monotonic() + _AGAIN_S
        if tool is not None:
            try:
                tool.end(summary)
            except Exception as error:  # noqa: BLE001
                self._failed(error, is_last=True)

    def _failed(self, error: Exception, *, is_first: bool = False, is_last: bool) -> None:
        why = f"{type(error).__name__}: {error}"
        if is_last:
            self.lacks(why)
        elif is_first:
            self.warning = warning(f"{self.name} fails; it gets this run's figures as soon as it works again", why=why)

    def _next(self, points: Points) -> Summary | None:
        """Blocks until new metrics arrive, and appends them to ``points``. Returns the run's summary if the run has
        ended, else None."""
        while True:
            record = self._records.get()
            if isinstance(record, Summary):
                return record
            if len(points) == _MAX_STEPS:
                self.lacks(f"it is more than {_MAX_STEPS:,} steps behind the training")
            points.append(_point(record))
            if self._records.empty():
                return None


def _point(metric: Metric) -> tuple[int, dict[str, float]]:
    seconds = metric.computing_s + metric.waiting_s + metric.exchanging_s
    speed = metric.samples / seconds if metric.samples and seconds else None
    values = {"loss": metric.loss, "epoch": metric.epoch, "samples_per_s": speed, **metric.values}
    values |= {f"gradient/{layer}": norm for layer, norm in metric.gradients.items()}
    return metric.step, {name: value for name, value in values.items() if value is not None}


def _each(send: Callable[[int, dict[str, float]], object]) -> Callable[[Points], None]:
    def log(points: Points) -> None:
        while points:
            send(*points[0])
            points.popleft()

    return log


def _tensorboard(run: TrackedRun) -> OpenTracker:
    # Writes into the run's directory, so that `tensorboard --logdir runs` shows all runs by their names.
    writer = import_module("torch.utils.tensorboard").SummaryWriter(run.directory, purge_step=run.step, flush_secs=10)
    writer.add_text("settings", "\n".join(f"    {name} = {value}" for name, value in run.settings.items()))

    def log(step: int, values: dict[str, float]) -> None:
        for name, value in values.items():
            writer.add_scalar(name, value, step)

    return OpenTracker(_each(log), lambda summary: writer.close())


def _wandb(run: TrackedRun) -> OpenTracker:
    wandb, project, known = import_module("wandb"), os.environ.get("WANDB_PROJECT"), run.directory / "wandb.id"
    settings = wandb.setup().settings
    # `wandb sync` overwrites a run that has the same ID. So in offline mode, each resume starts a new W&B run.
    is_offline = settings.mode in ("offline", "dryrun")
    opened = wandb.init(
        project=project or run.project,
        name=run.directory.name,
        group=settings.run_group or (run.directory.name if is_offline else None),
        id=known.read_text() if known.exists() and not is_offline else None,
        resume="allow",
        config=run.settings,
        settings=wandb.Settings(console="off", finish_timeout=END_S),
    )
    if not is_offline:
        known.write_text(opened.id)
    # W&B's built-in step counter cannot go back when a run resumes from an earlier checkpoint
    opened.define_metric("*", step_metric="step")

    send = _each(lambda step, values: opened.log({"step": step, **values}))
    return OpenTracker(send, lambda summary: opened.finish(summary.exit_code))


def _mlflow(run: TrackedRun) -> OpenTracker:
    mlflow, known = import_module("mlflow"), run.directory / "mlflow.id"
    begun = mlflow.active_run()  # not None on a retry, if the earlier call failed after `start_run`
    if begun is None:
        begun = mlflow.start_run(known.read_text() if known.exists() else None, run_name=run.directory.name)
    number = begun.info.run_id
    if not known.exists():
        mlflow.log_params(run.settings)
        known.write_text(number)

    def log(points: Points) -> None:
        while points:
            metrics, steps, at_ms = list[Any](), 0, int(1000 * time.time())
            for step, values in points:
                if metrics and len(metrics) + len(values) > _MAX_METRICS:
                    break
                metrics += [mlflow.entities.Metric(_accepted(name), values[name], at_ms, step) for name in values]
                steps += 1
            # One step alone may have more metrics than fit into a request
            for start in range(0, len(metrics), _MAX_METRICS):
                mlflow.MlflowClient().log_batch(number, metrics[start : start + _MAX_METRICS])
            for _ in range(steps):
                points.popleft()

    ends = {"done": "FINISHED", "interrupted": "KILLED"}
    return OpenTracker(log, lambda summary: mlflow.end_run(ends.get(summary.status, "FAILED")))


def _accepted(name: str) -> str:
    """Returns a metric's name in a form that MLflow accepts. MLflow rejects the whole request if one name has a special
    character, or a path component that is empty, "." or ".."."""
    parts = re.sub(r"[^\w\-. :/]", "_", name[:_MAX_CHARACTERS]).split("/")
    return "/".join(part for part in parts if part not in ("", ".", "..")) or "_"


def _trackio(run: TrackedRun) -> OpenTracker:
    opened = import_module("trackio").init(run.project, run.directory.name, config=run.settings, resume="allow")
    return OpenTracker(_each(lambda step, values: opened.log(values, step)), lambda summary: opened.finish())


_TOOLS = {"tensorboard": _tensorboard, "wandb": _wandb, "mlflow": _mlflow, "trackio": _trackio}
