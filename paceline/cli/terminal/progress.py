"""Computes a run's progress: finished steps, loss, speed and remaining time. Prints nothing.

``RunProgress.add`` only adds to sums, since thousands of steps can end in a second. ``RunProgress.standing`` computes
the speeds, only when the progress line is drawn.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from paceline.config import Job
from paceline.events import Epoch, Metric, is_after_epoch

WINDOW_S = 8.0  # the progress line shows the mean speed of the last WINDOW_S seconds
WARM_UP_STEPS = 5  # number of first steps that count as warm-up: they allocate memory and compile code
KEEP_LOSS = 0.95  # decay of the loss's exponential moving average, which the progress line shows


@dataclass(frozen=True)
class ProgressLine:
    """The content of the progress line.

    ``label`` names what the bar measures, such as "epoch 2/5"; ``done`` and ``total`` are its finished and total steps.
    ``left_s``: the seconds until the run ends, or until the epoch ends if ``is_of_epoch``.
    """

    label: str
    done: int
    total: int | None
    loss: float | None
    samples_per_s: float
    bytes_sent: int
    left_s: float | None
    values: Mapping[str, float | None] = field(default_factory=dict)  # values from ``run.log``, except the loss
    is_of_epoch: bool = False

    @property
    def share(self) -> float | None:
        return None if self.total is None else min(1.0, self.done / max(self.total, 1))


class RunProgress:
    """Tracks a run's progress. ``add`` takes each step's metrics; ``standing`` returns the data to display."""

    def __init__(self, job: Job) -> None:
        self._epochs, self._last_step = job.epochs, job.steps
        self._steps_per_record = job.pace.local_steps if job.pace.averages_parameters else 1
        self.parameters = 0  # total number of parameters of the models that the script passed to ``run.wrap``
        self._epoch, self._done = 1, 0
        self._epoch_steps: int | None = None
        # Number of this epoch's samples that were trained on before the run resumed. Reset to 0 once they are counted
        # as finished steps.
        self._samples_done = 0
        self._time_s, self._step, self._samples, self._bytes = 0.0, 0, 0, 0
        self._loss, self._weight = 0.0, 0.0
        self.first_loss: float | None = None
        self._first_s, self._warm_s = 0.0, 0.0  # times when the first step and the last warm-up step ended
        self._records, self._steady_samples, self._worked_s, self._overhead_s = 0, 0, 0.0, 0.0
        self._values: dict[str, float | None] = {}
        # Recent (time, samples, steps) snapshots, for the mean speed
        self._looks: deque[tuple[float, int, int]] = deque()

    def epoch_begins(self, record: Epoch) -> None:
        self._epoch, self._epoch_steps, self._done = record.epoch, record.steps, 0
        self._samples_done = record.samples_done

    def add(self, metric: Metric) -> None:
        self._values |= metric.values
        if metric.loss is not None:
            self.first_loss = metric.loss if self.first_loss is None else self.first_loss
            self._loss = KEEP_LOSS * self._loss + (1 - KEEP_LOSS) * metric.loss
            self._weight = KEEP_LOSS * self._weight + (1 - KEEP_LOSS)
        if is_after_epoch(metric):
            return
        if not self._records:
            self._first_s = metric.time_s
            self._step = max(metric.step - self._steps_per_record, 0)  # above 0 if the run continues from a checkpoint
        self._done += metric.step - self._step
        # Converts the samples from before the resume into steps. Uses the current number of samples per step, because
        # the number of workers may have changed.
        if self._samples_done and metric.samples:
            self._done += round(self._samples_done / metric.samples * (metric.step - self._step))
            self._samples_done = 0
        self._time_s, self._step = metric.time_s, metric.step
        self._samples += metric.samples
        self._bytes += metric.bytes_sent
        self._records += 1
        if self._records <= WARM_UP_STEPS:
            self._warm_s = metric.time_s
        else:
            self._steady_samples += metric.samples
        self._overhead_s += metric.waiting_s + metric.exchanging_s
        self._worked_s += metric.computing_s + metric.waiting_s + metric.exchanging_s
        if not self._looks:
            self._looks.append((self._time_s, self._samples, self._step))

    def standing(self) -> ProgressLine:
        """Returns the content of the progress line, with mean speeds over the last seconds."""
        since_s, samples, steps = self._looks[0] if self._looks else (0.0, 0, 0)
        seconds = self._time_s - since_s
        samples_per_s = (self._samples - samples) / seconds if seconds > 0 else 0.0
        steps_per_s = (self._step - steps) / seconds if seconds > 0 else 0.0
        label, done, total = self._bar()
        left_s, is_of_epoch = None, False
        if total is not None and steps_per_s > 0:
            of_epoch = max(total - done, 0)
            ends = self._steps_left(of_epoch)
            left_s, is_of_epoch = min(ends, default=of_epoch) / steps_per_s, not ends
        self._looks.append((self._time_s, self._samples, self._step))
        while len(self._looks) > 2 and self._time_s - self._looks[1][0] > WINDOW_S:
            self._looks.popleft()
        loss = self._loss / self._weight if self._weight else None
        return ProgressLine(label, done, total, loss, samples_per_s, self._bytes, left_s, self._values, is_of_epoch)

    @property
    def seconds(self) -> float:
        """The time from the end of the first step to the end of the last."""
        return self._time_s - self._first_s if self._records else 0.0

    @property
    def steady_samples_per_s(self) -> float | None:
        """The mean speed after the first, slow steps. None if no later step has ended."""
        seconds = self._time_s - self._warm_s
        return self._steady_samples / seconds if self._steady_samples and seconds > 0 else None

    @property
    def steady_step_s(self) -> float | None:
        """The mean seconds between two lines of metrics (one step, with ``sync``) after the warm-up steps. None if no
        later step has ended."""
        seconds, records = self._time_s - self._warm_s, self._records - WARM_UP_STEPS
        return seconds / records if records > 0 and seconds > 0 else None

    @property
    def overhead(self) -> float:
        """The fraction of time, 0 to 1, in which workers wait for each other or exchange gradients or parameters."""
        return self._overhead_s / self._worked_s if self._worked_s > 0 else 0.0

    def _steps_left(self, of_epoch: int) -> list[int]:
        """Returns the number of steps left until each limit that is set: --epochs and --steps. ``of_epoch``: the steps
        left in the current epoch."""
        ends = []
        if self._epochs is not None and self._epoch_steps is not None:
            ends.append(of_epoch + max(self._epochs - self._epoch, 0) * self._epoch_steps)
        if self._last_step is not None:
            ends.append(max(self._last_step - self._step, 0))
        return ends

    def _bar(self) -> tuple[str, int, int | None]:
        """Returns a label, the finished steps and the total steps. Counts the steps of the epoch, or of the whole run
        if the epoch's length is unknown and --steps is set."""
        if self._epoch_steps is None and self._last_step is not None:
            return "steps", self._step, self._last_step
        label = f"epoch {self._epoch}" + (f"/{self._epochs}" if self._epochs is not None else "")
        total = self._epoch_steps
        if total is not None and self._last_step is not None:
            total = min(total, self._done + max(self._last_step - self._step, 0))
        return label, self._done, total
