"""Decides how many steps a scheduler takes to follow the run's position (``run_position.py``)."""

from __future__ import annotations

from typing import NamedTuple

from paceline.protocol.call_pattern import PatternProgress
from paceline.protocol.messages import NonNegativeInt

# A scheduler counts as per-batch after this many batches in a row with one ``step()`` each. Around the end of an epoch,
# a scheduler that steps only on every n-th batch can also have a short streak, so the next two limits are higher.
_MIN_STREAK = 2
_MIN_STREAK_ACROSS_EPOCHS = 3
_MIN_STREAK_AFTER_SKIP = 8


class SchedulerSize(NamedTuple):
    """The epochs that a scheduler's step count refers to."""

    length: NonNegativeInt = 0  # ``len(loader)`` before training; 0 if the script has not read it
    # The epoch in which the run has resumed with that length, and how many more steps it has.
    epoch_start: int = 0
    num_extra_steps: int = 0


class SchedulerProgress(NamedTuple):
    """How far a scheduler has followed the run, and how the script steps it."""

    position: int
    streak: NonNegativeInt = 0  # batches in a row with exactly one ``step()``
    min_streak: NonNegativeInt = _MIN_STREAK
    is_warm_up: bool = False  # True while the rate has only risen (``core/epochs/warm_up.py``)
    call_lag: int = 0  # the script's calls minus the scheduler's steps
    periodic: PatternProgress | None = None  # if the schedule is sized by ``len(loader)``, and may not be per-batch
    size: SchedulerSize = SchedulerSize()

    @property
    def is_per_batch(self) -> bool:
        return self.streak >= self.min_streak and not self.is_periodic

    @property
    def is_periodic(self) -> bool:
        return self.periodic is not None and self.periodic.has_pattern

    @property
    def follows_run(self) -> bool:
        return self.is_per_batch or self.is_periodic

    @property
    def is_stepped_by_run(self) -> bool:
        """True if the run's position decides on the steps, instead of the script's calls."""
        return self.is_per_batch or (self.periodic is not None and self.periodic.is_stepped_by_run)

    def after_call(self, *, is_first_in_batch: bool, is_at_first_step: bool) -> SchedulerProgress:
        """Counts a call of ``step()`` by the script. ``is_at_first_step``: the optimizer has stepped in this batch for
        the first time in the loop."""
        if not is_first_in_batch:
            periodic = self.periodic and self.periodic._replace(is_regular=False)
            return self._replace(streak=0, min_streak=_MIN_STREAK_AFTER_SKIP, periodic=periodic)
        periodic = None if self.is_per_batch else self.periodic and self.periodic.after_call(is_at_first_step)
        return self._replace(streak=self.streak + 1, periodic=periodic)

    def after_batch_without_call(self) -> SchedulerProgress:
        min_streak = _MIN_STREAK_AFTER_SKIP if self.streak else _MIN_STREAK_ACROSS_EPOCHS
        periodic = self.periodic and self.periodic.after_batch_without_call()
        return self._replace(streak=0, min_streak=max(self.min_streak, min_streak), periodic=periodic)

    def after_skipped_call(self) -> SchedulerProgress:
        return self._replace(call_lag=self.call_lag + 1)

    def after_loop(self) -> SchedulerProgress:
        return self if self.is_per_batch else self._replace(min_streak=max(self.min_streak, _MIN_STREAK_ACROSS_EPOCHS))

    def after_steps(self, steps: int) -> SchedulerProgress:
        periodic = self.periodic and self.periodic._replace(num_steps=self.periodic.num_steps + steps)
        return self._replace(position=self.position + steps, periodic=periodic)

    def after_steps_without_call(self, steps: int) -> SchedulerProgress:
        return self.after_steps(steps)._replace(call_lag=self.call_lag - steps)

    def after_break(self, *, is_called: bool, is_counted: bool) -> SchedulerProgress:
        """The run counts the batch of a ``break`` if it was leased or stepped on, and the script may or may not have
        called the scheduler in it. The scheduler must not make up for the difference."""
        periodic = self.periodic
        if periodic is not None and not is_called:
            uncounted = periodic._replace(batch=periodic.batch - 1)
            periodic = periodic.after_batch_without_call() if is_counted else uncounted
        return self._replace(position=self.position + is_counted - is_called, periodic=periodic)

    def count_due_steps(self, position: int) -> int:
        if self.periodic is not None and self.periodic.is_stepped_by_run:
            return self.periodic.count_due_steps(position)
        return max(position - self.position, 0) if self.is_per_batch else 0

    def at_position(self, position: int) -> SchedulerProgress:
        """A scheduler that may yet turn out to be per-batch keeps its lag; one that has skipped a batch has none."""
        return self._replace(position=position) if not self.streak and self.min_streak > _MIN_STREAK else self

    def count_steps_in_epoch(self, start: int) -> int:
        if self.periodic is not None and self.periodic.has_pattern:
            return self.periodic.num_steps - self.periodic.steps_at_start
        return self.position - start - self.size.num_extra_steps * (self.size.epoch_start == start)

    def ratio_of_steps(self, length: int) -> float:
        """Returns the steps in an epoch of ``length`` batches, divided by those in an epoch so far."""
        count = self.periodic.pattern.calls_per_epoch if self.periodic and self.periodic.has_pattern else float
        return count(length) / max(count(self.size.length), 1)

    def resized(self, size: SchedulerSize, steps_at_start: int) -> SchedulerProgress:
        periodic = self.periodic and self.periodic.resized(size.length, size.num_extra_steps, steps_at_start)
        position = size.epoch_start + size.num_extra_steps
        return self._replace(position=position, periodic=periodic, size=size)

    def with_streak_of_peer(self, peer: SchedulerProgress) -> SchedulerProgress:
        """A peer has seen later batches than a dead worker. But it cannot undo that worker's skipped batches."""
        is_open = self.is_per_batch or self.min_streak == _MIN_STREAK
        return self._replace(streak=peer.streak, min_streak=peer.min_streak) if is_open else self


# For a scheduler whose state names no position, as in checkpoints of version 0.5.0: it has no lag.
UNKNOWN_PROGRESS = SchedulerProgress(0).after_batch_without_call()


class SchedulerCount(NamedTuple):
    steps: int
    progress: SchedulerProgress | None  # None if the scheduler has not followed the run

    def after_batch(self, rate: int, *, is_trained: bool, is_last: bool) -> SchedulerCount:
        """Converts a count from before a dead worker's last batch. ``rate``: the scheduler's steps for each batch.
        ``is_last``: the worker has ended its epoch with ``break``, at a batch that the run counts."""
        progress = self.progress
        if progress is None:
            return SchedulerCount(self.steps + rate * is_trained, None)
        num_calls = (1 if progress.is_per_batch else rate) * is_trained
        if (periodic := progress.periodic) is not None and not progress.is_per_batch:
            num_calls = num_calls or (is_trained and periodic.is_call_due)
            progress = progress._replace(periodic=periodic.after_call(True) if num_calls else periodic)
        if num_calls and progress.is_stepped_by_run and not is_last:
            return SchedulerCount(self.steps, progress.after_skipped_call())  # it will follow the run by itself
        position = progress.position + (1 if is_last else num_calls)
        return SchedulerCount(self.steps + num_calls, progress.after_steps(num_calls)._replace(position=position))


class SchedulerSeek(NamedTuple):
    """Tells a restarted script where its schedulers were."""

    counts: list[SchedulerCount]
    is_from_snapshot: bool = False  # True to begin at their states from before a peer's were loaded; else at theirs now
    has_old_rate: bool = False  # True if the optimizer's rate does not fit the schedulers
