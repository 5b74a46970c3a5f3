"""Decides how many steps a scheduler should have taken, if the script steps it after each batch.

A script sizes its schedule by ``len(loader)`` or in steps. With N workers, both assume one step for each N batches. So
the run has one *schedule position*, and all schedulers follow it, whichever worker lacks a batch, is faster, dies or
joins. docs/design/data.md has the reasons.
"""

from __future__ import annotations

from typing import NamedTuple

from paceline.protocol.messages import NonNegativeInt

# A scheduler counts as per-batch after this many batches in a row with one ``step()`` each. Around the end of an epoch,
# a scheduler that steps only on every n-th batch can also have a short streak, so the next two limits are higher.
_MIN_STREAK = 2
_MIN_STREAK_ACROSS_EPOCHS = 3
_MIN_STREAK_AFTER_SKIP = 8


class ScheduleSize(NamedTuple):
    initial_length: NonNegativeInt | None = None  # ``len(loader)`` with the run's initial workers
    # True if the script has read that length, and created its schedulers, before training. N then stays the initial
    # number of workers. Otherwise it is their current number, so that the schedule follows the steps.
    is_by_length: bool = False


class EpochProgress(NamedTuple):
    """What a worker knows of the run's progress in an epoch."""

    start: int  # the schedule position at the epoch's start
    num_workers: int  # N
    num_batches: int  # of all workers
    # This worker's batches in its loop when ``num_batches`` was counted; each later one stands for N batches. None if
    # ``num_batches`` is up to date, and includes the worker's current batch.
    num_own_batches: int | None
    length: int | None = None  # the epoch's steps, if they are known

    def position(self, batch: int, *, is_batch_done: bool) -> int:
        """Returns the schedule position before or after batch number ``batch``, from 1, of this worker's loop."""
        if self.num_own_batches is None:
            return self._after_steps((self.num_batches - 1 + is_batch_done) // self.num_workers)
        num_later = max(batch - 1 + is_batch_done - self.num_own_batches, 0)
        return self._after_steps(self.num_batches // self.num_workers + num_later)

    def end_position(self, num_own_batches: int) -> int:
        """Returns the least position at the epoch's end. The epoch ends at the largest result of any worker."""
        own = self.position(num_own_batches, is_batch_done=True)
        return max(own, self._after_steps(-(-self.num_batches // self.num_workers)))

    def _after_steps(self, steps: int) -> int:
        return self.start + (steps if self.length is None else min(steps, self.length))


class SchedulerProgress(NamedTuple):
    """How far a scheduler has followed the run, and how the script steps it."""

    position: int
    streak: NonNegativeInt = 0  # batches in a row with exactly one ``step()``
    min_streak: NonNegativeInt = _MIN_STREAK

    @property
    def is_per_batch(self) -> bool:
        return self.streak >= self.min_streak

    def after_call(self, *, is_first_in_batch: bool) -> SchedulerProgress:
        """Counts a call of ``step()`` by the script."""
        if is_first_in_batch:
            return self._replace(streak=self.streak + 1)
        return SchedulerProgress(self.position, 0, max(self.min_streak, _MIN_STREAK_AFTER_SKIP))

    def after_batch_without_call(self) -> SchedulerProgress:
        min_streak = _MIN_STREAK_AFTER_SKIP if self.streak else _MIN_STREAK_ACROSS_EPOCHS
        return SchedulerProgress(self.position, 0, max(self.min_streak, min_streak))

    def after_loop(self) -> SchedulerProgress:
        return self if self.is_per_batch else self._replace(min_streak=max(self.min_streak, _MIN_STREAK_ACROSS_EPOCHS))

    def advance(self, steps: int) -> SchedulerProgress:
        return self._replace(position=self.position + steps)

    def follow(self, position: int) -> tuple[SchedulerProgress, int]:
        """Returns the progress at the run's ``position``, and how often to step the scheduler for that. A scheduler
        that may yet turn out to be per-batch keeps its lag; one that has skipped the last batch has none."""
        if not self.streak and self.min_streak > _MIN_STREAK:
            return self._replace(position=position), 0
        steps = max(position - self.position, 0) if self.is_per_batch else 0
        return self.advance(steps), steps

    def with_streak_of_peer(self, peer: SchedulerProgress) -> SchedulerProgress:
        """A peer has seen later batches than a dead worker. But it cannot undo that worker's skipped batches."""
        is_open = self.is_per_batch or self.min_streak == _MIN_STREAK
        return peer._replace(position=self.position) if is_open else self


# For a scheduler whose state names no position, as in checkpoints of version 0.5.0: it has no lag.
UNKNOWN_PROGRESS = SchedulerProgress(0).after_batch_without_call()


class SchedulerCount(NamedTuple):
    steps: int
    progress: SchedulerProgress | None  # None if the scheduler has not followed the run

    def after_batch(self, rate: int, *, is_trained: bool, is_last: bool) -> SchedulerCount:
        """Converts a count from before a dead worker's last batch. ``rate``: the scheduler's steps for each batch.
        ``is_last``: the worker has ended its epoch at this batch, with ``break``."""
        if self.progress is None:
            return SchedulerCount(self.steps + rate * is_trained, None)
        # A per-batch scheduler will follow the run by itself.
        steps = (is_last if self.progress.is_per_batch else rate) * is_trained
        return SchedulerCount(self.steps + steps, self.progress.advance(1 if is_last else steps))


class SchedulerSeek(NamedTuple):
    """Tells a restarted script where its schedulers were."""

    counts: list[SchedulerCount]
    is_from_snapshot: bool = False  # True to begin at their states from before a peer's were loaded; else at theirs now
    has_old_rate: bool = False  # True if the optimizer's rate does not fit the schedulers
