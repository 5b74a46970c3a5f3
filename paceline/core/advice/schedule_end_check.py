"""Warns if a learning-rate schedule that cannot follow the run will end before or after the training.

Such a schedule shows in the rates: they change within epochs, although no scheduler follows the run. It ends at the
wrong time if the script has sized it by a ``len(loader)`` that no longer holds. So does a scheduler that follows the
run, if the script ends it by its own count. ``lr_schedule_check.py`` finds schedules that were too long from the start.
"""

from __future__ import annotations

from collections.abc import Mapping

from paceline.core.advice.check_events import Check
from paceline.core.checkpoint.script_setup import ResumeSetupChecker
from paceline.core.data.batch_sharder import BatchSharder
from paceline.core.data.length_uses import LengthUse
from paceline.core.restart.script_restart import RunConnection
from paceline.errors import format_warning
from paceline.protocol.messages import SHOW_ONCE
from paceline.protocol.schedule import SchedulerProgress

_MIN_RATE_CHANGES = 10  # more than a scheduler needs to be recognized, and to follow the run
_LENGTH_TOLERANCE = 0.05  # as a fraction of an epoch, or of the steps so far
_MIN_STEPS_AT_FINAL_RATE = 4
_FIX = (
    "use one of torch's schedulers, sized by len(loader) before training, and call its step() without an argument; "
    "or compute the rate within the loop from (epoch + i / len(loader)) / epochs"
)
# The texts have no numbers, so that the launcher shows them once for all workers.
_WRONG_LENGTH_WARNING = format_warning(
    "the learning-rate schedule will end too early or too late, if its length comes from len(loader)",
    why="the rate follows the script's own count, and a worker's batches per epoch differ from that length: the "
    "workers have changed, or their shares are unequal",
    fix=_FIX,
)
_ZERO_RATE_WARNING = format_warning(
    "the learning rate has reached 0, but training continues",
    why="the schedule has fewer steps than the training; for example, an epoch has more steps after a worker has left",
    fix=_FIX,
)
_REMAINDER_WARNING = format_warning(
    "the learning-rate schedule may lack one step in each epoch, and so not reach its end",
    why="len(loader) is no multiple of the accumulated batches, and no worker has had such a remainder since, so the "
    "run cannot know whether the script would step on it",
    fix="size the schedule as epochs * (len(loader) // accumulated_batches)",
)
_OWN_COUNT_WARNING = format_warning(
    "the learning-rate schedule has stopped too early or too late, if the script ends it by its own count of steps",
    why="the scheduler follows the batches of all workers, and this worker's count differs from that: the workers have "
    "changed, or their shares are unequal",
    fix="compare scheduler.last_epoch with the schedule's length, in place of the script's counter",
)
_MAX_STEPS_FOR_REMAINDER_WARNING = 50  # in an epoch; with more, one step is below 2 %
_Counts = list[tuple[int, SchedulerProgress]]  # with each scheduler's steps


class ScheduleEndCheck(Check):
    """Watches the rates of one worker, in the script's process."""

    def __init__(self, runtime: RunConnection, sharders: Mapping[int, BatchSharder], setup: ResumeSetupChecker) -> None:
        self._runtime = runtime
        self._sharders = sharders
        self._setup = setup
        self._loader: int | None = None  # of the latest outermost loop
        self._rates: list[float] | None = None  # at that loop's latest step
        self._last_rates: list[float] = []  # at the latest step of any loop
        self._counts: _Counts = []  # at the latest change; the script's end may free its schedulers
        self._num_steps_at_same_rates = 0
        self._is_loop_unfinished = False
        self._is_last_step_in_unfinished_loop = False
        self._num_changes_in_loop = 0
        self._num_changes = 0  # since a scheduler last followed the run
        self._num_steps_above_zero = 0
        self._num_steps_at_zero = 0  # in a row
        self._is_epoch_partial = bool(runtime.variable_calls.restart_reason)
        self._has_warned = False

    def before_loop(self, loader: int, *, is_nested: bool) -> None:
        if is_nested:
            return
        self._loader = loader
        self._rates = None
        self._num_changes_in_loop = 0
        self._is_loop_unfinished = True

    def before_update(self, index: int) -> None:
        if self._has_warned or self._loader is None:
            return
        groups = (group for each in self._runtime.dist_optimizers for group in each.optimizer.param_groups)
        rates = [group["lr"] for group in groups if "lr" in group]
        if not all(isinstance(rate, int | float) for rate in rates):  # reading a tensor would wait for its GPU
            return
        if self._rates not in (None, rates):
            self._on_rate_change(self._loader)
        self._rates = rates
        self._num_steps_at_same_rates = self._num_steps_at_same_rates + 1 if rates == self._last_rates else 0
        self._last_rates = rates
        self._is_last_step_in_unfinished_loop = self._is_loop_unfinished
        if self._num_steps_at_same_rates == self._num_steps_at_final_rate:
            self._check_own_counts(self._read_counts(), has_script_ended=False)
        if any(rate > 0 for rate in rates):
            self._num_steps_above_zero += 1
            self._num_steps_at_zero = 0
        elif self._num_steps_above_zero:
            self._on_step_at_zero()

    def _on_rate_change(self, loader: int) -> None:
        self._num_changes_in_loop += 1
        self._counts = self._read_counts()
        if any(progress.follows_run for _, progress in self._counts):
            self._num_changes = 0
        elif self._num_changes_in_loop > 1:  # one change may be that of a schedule by epochs
            self._num_changes += 1
            if self._num_changes % _MIN_RATE_CHANGES == 0:
                self._check_length(loader, has_whole_epoch=False)

    def _read_counts(self) -> _Counts:
        items = self._runtime.script_state.schedulers.progress.items()
        return [(getattr(scheduler, "last_epoch", 0), progress) for scheduler, progress in items]

    def _on_step_at_zero(self) -> None:
        self._num_steps_at_zero += 1
        if self._num_steps_at_zero >= max(
            self._num_steps_at_final_rate, _LENGTH_TOLERANCE * self._num_steps_above_zero
        ):
            self._warn(_ZERO_RATE_WARNING)

    @property
    def _num_steps_at_final_rate(self) -> int:
        # A worker may reach the schedule's end one period early, since it only estimates the others' local steps.
        return (_MIN_STEPS_AT_FINAL_RATE + self._runtime.job.pace.local_steps) * len(self._runtime.dist_optimizers)

    def before_exit(self) -> None:
        is_changing = self._num_steps_at_same_rates < self._num_steps_at_final_rate and any(self._last_rates)
        if is_changing and not self._runtime.finished:
            counts = self._read_counts() or self._counts
            self._check_own_counts(counts, has_script_ended=self._is_last_step_in_unfinished_loop)

    def _check_own_counts(self, counts: _Counts, *, has_script_ended: bool) -> None:
        """Looks at schedulers that the script no longer calls. ``has_script_ended``: it has, within an epoch."""
        for steps, progress in counts:
            length = progress.size.length
            is_stopped = has_script_ended or not (progress.follows_run or progress.streak)
            is_stopped_by_epoch = length and not steps % length and progress.call_lag % length
            has_other_count = abs(progress.call_lag) > max(_LENGTH_TOLERANCE * steps, 1)
            if is_stopped and has_other_count and not (progress.is_warm_up or is_stopped_by_epoch):
                self._warn(_OWN_COUNT_WARNING)

    def after_epoch(self, position: str, epoch: int, loader: int | None) -> None:
        if loader is None:
            return
        self._is_loop_unfinished = False
        self._is_last_step_in_unfinished_loop = False
        for each in filter(None, (each.periodic for each in self._runtime.script_state.schedulers.progress.values())):
            if each.may_lack_steps and each.length < _MAX_STEPS_FOR_REMAINDER_WARNING * each.pattern.interval:
                self._warn(_REMAINDER_WARNING)
        if loader == self._loader and self._rates is not None:
            if self._num_changes_in_loop > 1 and self._num_changes >= _MIN_RATE_CHANGES:
                self._check_length(loader, has_whole_epoch=not self._is_epoch_partial)
            self._is_epoch_partial = False

    def _check_length(self, loader: int, *, has_whole_epoch: bool) -> None:
        job = self._runtime.job
        sharder = self._sharders.get(loader)
        if sharder is None or job.batches_per_step or not sharder.has_length:
            return
        # At asynchronous paces, ``run.step`` counts the batches of all workers, however they are divided.
        if self._setup.has_read_run_step and not job.pace.is_synchronous:
            return
        uses = {use for call in sharder.length_calls for use in call.uses}
        is_counted = LengthUse.STEP_COUNT in uses and LengthUse.EPOCH_POSITION not in uses
        lengths = _lengths_read_for(sharder, LengthUse.STEP_COUNT) or (
            [sharder.initial_shard_length()] if is_counted else _lengths_read_for(sharder, LengthUse.EPOCH_POSITION)
        )
        if not lengths:
            return
        # With leases, only a whole epoch shows the worker's share. Equal workers may differ by a batch.
        is_leased = has_whole_epoch and job.assign == "lease"
        num_batches = sharder.num_batches_in_loop if is_leased else sharder.nominal_num_batches()
        is_outdated = all(abs(num_batches - length) > _LENGTH_TOLERANCE * length + is_leased for length in lengths)
        if is_outdated or (is_counted and self._setup.has_other_batches_per_step and job.data != "own"):
            self._warn(_WRONG_LENGTH_WARNING)

    def _warn(self, text: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._runtime.show_notice(text, SHOW_ONCE)


def _lengths_read_for(sharder: BatchSharder, use: LengthUse) -> list[int]:
    return [length for call, length in sharder.lengths_read.items() if use in call.uses]
