"""Counts a worker's samples, steps and losses, and reports them to the launcher."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

from paceline.core.exchange.dist_optimizer import DistOptimizer
from paceline.core.exchange.synchronizer import StepResult
from paceline.core.memory.channel import Closed
from paceline.core.memory.run_state import Aborted
from paceline.core.process.context import Context
from paceline.core.steps.metrics import Row
from paceline.core.steps.primary_optimizer import PrimaryOptimizer
from paceline.core.steps.sample_weights import Weights
from paceline.protocol import messages

_FLUSH_S = 0.2


@dataclass(frozen=True)
class PartialPass:
    """A finished loop without gradients over this worker's part of a loader. ``begun``: the batch count at its start.
    ``line``: such as "train.py:41". ``trains``: True if it began in training mode, with autograd on.
    ``summed_at``: the batch count at the last ``run.sum`` before its end.
    """

    loader: int
    begun: int
    line: str
    trains: bool
    summed_at: int


class Progress:
    def __init__(self, context: Context, dist_optimizers: Sequence[DistOptimizer]) -> None:
        self._channel, self._dist_optimizers, self._pace = context.channel, dist_optimizers, context.job.pace
        self._run_state, self._rank = context.run_state, context.rank
        self.in_rounds = self._pace.meets_in_rounds
        self.workers = context.job.workers
        # How many gradients count as one step of the run. The number stays the same when workers join or leave, so that
        # a step always means the same number of samples.
        self.pushes_a_step = self.workers if self._pace.applies_on_arrival else 1
        self.weights = Weights()
        self.lead = PrimaryOptimizer(dist_optimizers, context.lock)
        # Loader index -> number of finished epochs when the loader was wrapped.
        self._passes_before: dict[int, int] = {}
        self.batches = 0  # number of batches that the script has got
        self.evaluated_from = -1  # batch count at the start of the last finished evaluation; -1 if there was none
        self.last_idle_step_batch = -1  # batch count at the last ``optimizer.step()`` after the end of training
        self.summed_at = -1  # batch count at the last call of ``run.sum`` or ``run.mean``; -1 before the first
        self.partial_passes: list[PartialPass] = []  # since the last optimizer step
        self.samples_before: dict[int, int] = {}  # loader index -> total samples read when its last iteration began
        self.batch_samples = 1
        self.own_steps = 0  # number of steps of all optimizers of this worker
        self.steps = 0  # only with ``--pace local``: number of steps when parameters were last averaged
        self.passes = 0  # number of training epochs that the run has finished
        self.epoch = 0
        # Between two epochs: (number of the finished epoch, this worker's samples in it). None during an epoch. With
        # ``--steps 0`` it is never None, as no epoch begins.
        self.behind: tuple[int, int] | None = (0, 0) if context.job.steps == 0 else None
        self.look = (0.0, 0.0)  # losses since the stop rules last checked them: (sum of loss * samples, samples)
        self.batch_stepped = self.batch_dropped = False
        self.row = Row()
        self._unstepped = (0.0, 0.0)  # losses logged since the last step: (sum of loss * samples, samples)
        self._rows = bytearray()
        self._flushed_s = self._step_done_s = time.monotonic()
        self._waited_s = 0.0  # this worker's total waiting time, in seconds, when the last step ended
        # For a remote worker: this step's computing time in seconds, measured on its own machine. Otherwise 0.
        self.computed_there_s = 0.0
        self.computed_s = 0.0  # seconds that this worker has computed since it began, without waiting
        self._times_slower = context.job.slowed.get(context.rank, 1.0)
        self._follows_check = False  # True from a gradient check until the next step has ended
        self._longest_s = 0.0  # longest computing time between two steps

    @property
    def step_number(self) -> int:
        """The run's step count.

        In asynchronous modes, N gradients count as one step if the run began with N workers.
        """
        if not self._dist_optimizers:
            return 0
        if self._pace.averages_parameters and self.lead.exchange.inner is not None:
            return self.steps + self.lead.exchange.inner.steps
        return self.number // self.pushes_a_step

    @property
    def number(self) -> int:
        """Number of synchronous steps, or of asynchronously applied gradients, in the run so far."""
        return self.lead.to_global_step(self.lead.exchange.step)

    def add_loader(self, loader: int) -> None:
        self._passes_before[loader] = self.passes

    def epoch_of(self, loader: int, number: int) -> int:
        """Converts the number of an epoch over a loader to the number of the run's epoch. Both begin at 1."""
        return self._passes_before.get(loader, 0) + number

    def catch_up(self) -> None:
        """Updates the step count after steps that other workers have taken without this worker."""
        self.lead.read_lead()
        if self._pace.averages_parameters:
            self.steps = max((max(dist_optimizer.memory.clocks) for dist_optimizer in self._dist_optimizers), default=0)

    # --- batches, losses and steps of the training loop ---

    @property
    def samples(self) -> int:
        """Number of samples read so far for training."""
        return self.weights.samples

    def begin_batch(self, loader: int, samples: int) -> None:
        self.close_row()
        self.batches += 1
        self.batch_stepped = self.batch_dropped = False
        self.weights.begin_batch(loader, samples)
        self.batch_samples = samples
        # Write the current batch's number to shared memory, except before the first step, which may be slow as it
        # compiles kernels.
        if self.own_steps:
            self._run_state.current_batch[self._rank] = self.batches

    def end_batch(self) -> None:
        self._run_state.current_batch[self._rank] = 0

    def log_loss(self, loss: float) -> None:
        """Records a loss of the current batch."""
        self._unstepped = _added(self._unstepped, (loss * self.batch_samples, self.batch_samples))
        if self.batch_stepped:
            self.take_in_losses()

    def log_behind(self, loss: float | None, values: dict[str, float]) -> None:
        """Records values that the script logs after an epoch."""
        assert self.behind is not None
        self.send_metrics()
        epoch, samples = self.behind
        self._channel.send(messages.LoggedBehind(epoch, loss, max(samples, 1), values))
        if loss is not None and self.batch_stepped:  # the last batch was trained on, so stop rules use its loss
            self.look = _added(self.look, (loss * self.batch_samples, self.batch_samples))

    def forget_losses(self) -> None:
        """Drops the losses logged since the last step, because they belong to an evaluation."""
        self._unstepped = (0.0, 0.0)

    def take_in_losses(self) -> None:
        """Adds the losses logged since the last step to the current step's metrics."""
        self.row.loss_sum += self._unstepped[0]
        self.row.loss_samples += self._unstepped[1]
        self.look = _added(self.look, self._unstepped)
        self._unstepped = (0.0, 0.0)
        self.batch_stepped = True

    def forget_step(self) -> None:
        """Drops a step whose gradient came after the end of training."""
        self.row = Row()

    def drop_step(self) -> None:
        """Drops a step whose gradient came too late to be applied. The script gets the step's samples again."""
        row = self.row
        self.row = Row(
            dropped=row.dropped + 1,
            computing_s=row.computing_s,
            waiting_s=row.waiting_s,
            exchanging_s=row.exchanging_s,
            time_s=row.time_s,
        )
        self.batch_dropped = True

    def count_step(self, round_: StepResult) -> None:
        """Fills in a step's metrics, for the optimizer whose steps count as the run's."""
        row = self.row
        row.stepped, row.epoch, row.staleness = True, self.epoch, round_.staleness
        row.key = -(-self.lead.to_global_step(round_.number) // self.pushes_a_step)
        row.contributors = len(round_.contributors) if self.pushes_a_step == 1 else self.pushes_a_step
        if self.samples and (rounds := self.lead.exchange.step_synchronizer) is not None:
            row.round_samples = sum(rounds.weights(round_.number, round_.contributors).values())

    # --- time ---

    def begin_step(self) -> None:
        """Adds the time since the last step to the computing time, minus any wait for a gradient norm."""
        waited_s = self._run_state.waited_s - self._waited_s
        computing_s = time.monotonic() - self._step_done_s - waited_s
        if 0 < self.computed_there_s < computing_s:  # the rest of the elapsed time was spent on communication
            self.row.exchanging_s += computing_s - self.computed_there_s
            computing_s = self.computed_there_s
        if self._times_slower > 1:
            time.sleep((self._times_slower - 1) * computing_s)
            computing_s *= self._times_slower
        self.computed_s += computing_s
        self.row.computing_s += computing_s
        self.row.waiting_s += waited_s
        self._step_done_s = time.monotonic()
        if computing_s > self._longest_s:
            self._longest_s, self._run_state.longest_ns[self._rank] = computing_s, int(computing_s * 1e9)

    def end_step(self, round_: StepResult | None) -> None:
        row, now = self.row, time.monotonic()
        waited = round_.waiting_s if round_ is not None else 0.0
        # Do not count the wait in the first step, when other workers' scripts may still be starting up.
        row.waiting_s += waited * (self.own_steps > 1 and not self._follows_check)
        self._follows_check = False
        row.exchanging_s += now - self._step_done_s - waited
        self._step_done_s = row.time_s = now
        self._waited_s = self._run_state.waited_s

    def waited_since(self, begun: float) -> None:
        self.row.waiting_s += time.monotonic() - begun
        self.start_clock()

    def end_check(self) -> None:
        """Leaves a gradient check out of the next step's times, and also the wait for other workers' checks."""
        self._follows_check = True
        self.start_clock()

    def start_clock(self) -> None:
        """Starts to measure computing time anew."""
        self._step_done_s, self._waited_s = time.monotonic(), self._run_state.waited_s

    # --- reports to the launcher ---

    def close_row(self) -> None:
        """Queues the metrics of the last step for the launcher."""
        if self.row.stepped:
            self._rows += self.row.pack()
            self.row = Row()

    def flush_now_and_then(self) -> None:
        if self.row.time_s - self._flushed_s > _FLUSH_S:
            self.send_metrics()

    def send_metrics(self) -> None:
        if self._rows:
            try:
                self._channel.send(messages.Steps(bytes(self._rows)))
            except Closed:
                raise Aborted("the launcher is gone") from None
            self._rows.clear()
        self._flushed_s = time.monotonic()


def _added(a: tuple[float, float], b: tuple[float, float]) -> tuple[float, float]:
    return a[0] + b[0], a[1] + b[1]
