"""Keeps per-batch learning-rate schedulers in step with the whole run when workers take unequal numbers of batches.

A script sizes its schedule from the wrapped ``len(loader)``. With N workers, that assumes one scheduler step per N
batches. With ``--assign lease`` a fast worker would overrun that schedule, and a slow one would never reach its end. So
the scheduler steps when all workers together have started N more batches. docs/design/data.md has the reasons.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

import msgspec
from torch.optim.lr_scheduler import LRScheduler

from paceline.config import Job
from paceline.protocol.sharding import ShardAssignment

# A scheduler counts as per-batch after this many batches in a row with one ``step()`` each. Around the end of an epoch,
# a scheduler that steps only on every n-th batch can also have a short streak, so the next two limits are higher.
_MIN_STREAK = 2
_MIN_STREAK_ACROSS_EPOCHS = 3
_MIN_STREAK_AFTER_SKIP = 8
# If a worker restarts after an epoch has ended, its saved scheduler state may lack up to this many of that epoch's last
# steps.
_MAX_MISSING_STEPS = 2


class LeaseProgress(Protocol):
    def epoch(self, loader: int) -> int: ...

    def shard_assignment(self, loader: int) -> ShardAssignment | None: ...

    def started_batch_counts(self, loader: int) -> tuple[int, int]:
        """Returns how many leased batches all workers have started: in the previous epoch, and in the current one."""


@dataclass
class _SchedulerProgress:
    """How the script steps one scheduler in its loops over one loader."""

    scheduler: LRScheduler
    step: Callable[[], None]
    initial_steps: int  # the scheduler's ``last_epoch`` before its first loop over the loader
    initial_epoch: int | None = None  # the epoch of that first loop over the loader
    lag: int = 0  # how many steps the scheduler is behind the run; negative if it is ahead
    num_calls_in_batch: int = 0
    streak: int = 0  # number of batches in a row with exactly one ``step()``
    min_streak: int = _MIN_STREAK
    was_stepped_on_dummy_batch: bool = False

    @property
    def is_per_batch(self) -> bool:
        return self.streak >= self.min_streak

    @property
    def skips_batches(self) -> bool:
        return self.min_streak == _MIN_STREAK_AFTER_SKIP and not self.is_per_batch


@dataclass
class _LoaderProgress:
    schedulers: dict[int, _SchedulerProgress] = field(default_factory=dict)  # by ``id`` of the scheduler
    length: int | None = None  # steps per epoch; None if unknown
    first_epoch: int | None = None  # the first epoch with leases in this process
    epoch: int | None = None  # the epoch of this process's last batch
    position: int = 0  # the number of steps that the run has taken in ``epoch``
    batch_position: int = 0  # ``position`` when the last batch began
    is_in_batch: bool = False  # True from the start of a batch until the script asks for the next
    # True if the script left the loop before it stepped the scheduler for the last batch.
    was_left_before_step: bool = False
    was_left_by_break: bool = False
    # The steps that ``break`` has left out: in all epochs before ``epoch``, and in the last of these.
    num_left_out: int = 0
    num_left_out_last: int = 0
    # (epoch, the run's steps in it) if that epoch has just ended, and this restarted process has had no batch yet.
    missed_epoch_end: tuple[int, int] | None = None


class _SavedProgress(msgspec.Struct, frozen=True):
    """The part of ``_LoaderProgress`` that a restarted script cannot learn from its replayed epochs."""

    epoch: int = 0
    length: int | None = None
    was_left_before_step: bool = False
    was_left_by_break: bool = False
    num_left_out: int = 0
    num_left_out_last: int = 0
    skipping_schedulers: tuple[int, ...] = ()  # indices, in the order of ``run.wrap``


class LeasedSchedules:
    """The wrapped schedulers of one worker. ``is_restarted``: the script's schedulers are restored after a replay."""

    def __init__(self, job: Job, run: LeaseProgress, *, is_restarted: bool) -> None:
        self._run = run
        self._num_workers = job.workers
        self._is_restarted = is_restarted
        self._is_enabled = job.assign == "lease" and not job.pace.averages_gradients
        self._round_length = job.pace.local_steps if job.pace.averages_parameters else 0
        self._schedulers: list[tuple[LRScheduler, Callable[[], None]]] = []
        self._progress_by_loader: dict[int, _LoaderProgress] = {}
        self._open_loaders: list[int] = []  # loaders with an open leased loop; the last one supplied the latest batch
        self._is_stepping = False
        self._saved_by_loader: dict[str, _SavedProgress] = {}

    def state_dict(self) -> dict[str, Any]:
        current = {
            str(loader): _SavedProgress(
                progress.epoch,
                progress.length,
                progress.was_left_before_step,
                progress.was_left_by_break,
                progress.num_left_out,
                progress.num_left_out_last,
                tuple(index for index, state in enumerate(progress.schedulers.values()) if state.skips_batches),
            )
            for loader, progress in self._progress_by_loader.items()
            if progress.epoch is not None
        }
        return dict(msgspec.to_builtins(self._saved_by_loader | current))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._saved_by_loader = msgspec.convert(state, dict[str, _SavedProgress])

    def add_scheduler(self, scheduler: LRScheduler, step: Callable[[], None]) -> None:
        """Registers a wrapped scheduler. ``step``: a function that calls the scheduler's original ``step``."""
        if self._is_enabled:
            self._schedulers.append((scheduler, step))

    def on_scheduler_step(self, scheduler: LRScheduler) -> bool:
        """Called for the script's ``scheduler.step()``. Returns False if the caller must step the scheduler itself."""
        for each in () if self._open_loaders or self._is_stepping else self._progress_by_loader.values():
            if each.missed_epoch_end is not None and id(scheduler) in each.schedulers:
                each.schedulers[id(scheduler)].was_stepped_on_dummy_batch = True
        if not self._open_loaders or self._is_stepping:  # a scheduler may step others, as ``SequentialLR`` does
            return False
        progress = self._progress_by_loader[loader := self._open_loaders[-1]]
        if not progress.is_in_batch or (state := progress.schedulers.get(id(scheduler))) is None:
            return False
        state.num_calls_in_batch += 1
        state.streak = state.streak + 1 if state.num_calls_in_batch == 1 else 0
        if state.is_per_batch:
            self._add_lag(progress, self._position(loader, is_batch_done=True))
            self._catch_up(state)
        else:
            self._step(state)
        return True

    # --- the script's loops; called by ``ScriptLoopTracker`` ---

    def before_loop(self, loader: int, length: int | None) -> None:
        """Called before each loop in training mode, including replayed loops. No state has been restored yet."""
        if not self._schedulers:
            return
        self.end_loop(loader)
        progress = self._add_new_schedulers(loader)
        assignment = self._run.shard_assignment(loader)
        # Ignore ``length`` after a worker was lost or added: the schedule was computed for the original number of
        # workers.
        progress.length = length if assignment is None or assignment.num_shards == self._num_workers else None

    def after_loop_start(self, loader: int, *, is_leased: bool) -> None:
        if (progress := self._progress_by_loader.get(loader)) is not None:
            epoch = self._run.epoch(loader)
            for state in progress.schedulers.values():
                state.initial_epoch = epoch if state.initial_epoch is None else state.initial_epoch
            if is_leased and progress.first_epoch is None:
                progress.first_epoch = epoch

    def start_batch(self, loader: int) -> None:
        """Called before the script gets a leased batch."""
        if not self._schedulers:
            return
        progress = self._progress_by_loader.setdefault(loader, _LoaderProgress())
        epoch = self._run.epoch(loader)
        if progress.epoch not in (None, epoch):
            length = self._previous_epoch_length(loader)
            progress.num_left_out_last = (progress.length or length) - length if progress.was_left_by_break else 0
            progress.num_left_out += progress.num_left_out_last
            for state in progress.schedulers.values():
                state.lag += length - progress.position
                if not state.is_per_batch:
                    state.min_streak = max(state.min_streak, _MIN_STREAK_ACROSS_EPOCHS)
            progress.position = 0
            progress.batch_position = 0
        position = self._position(loader, is_batch_done=False)
        if progress.epoch is None and self._is_restarted:
            self._align_restored_schedulers(loader, epoch, position)
        elif loader in self._open_loaders:
            self._end_batch(progress, position)
        else:
            # Only record the lag: the script may switch to another scheduler in this epoch, so each scheduler catches
            # up at its next ``step()``.
            self._add_lag(progress, position)
        self._add_new_schedulers(loader)
        progress.epoch = epoch
        progress.missed_epoch_end = None
        progress.batch_position = progress.position
        progress.is_in_batch = True
        self._open_loaders = [*(other for other in self._open_loaders if other != loader), loader]

    def on_batches_exhausted(self, loader: int, *, is_epoch_over: bool) -> None:
        """Called when no batch is left for this worker, and again when none is left for any worker."""
        if (progress := self._progress_by_loader.get(loader)) is None:
            return
        position = (self._run.started_batch_counts(loader)[1] - 1) // self._num_workers + is_epoch_over
        if loader in self._open_loaders:
            self._end_batch(progress, position)
        elif is_epoch_over and self._is_restarted and progress.epoch is None:
            progress.missed_epoch_end = self._run.epoch(loader), position

    def after_epoch(self, loader: int) -> None:
        """Aligns the schedulers of a restarted worker that got no batch, since no further epoch may follow. Called
        after the effects of its dummy batch are undone."""
        if (progress := self._progress_by_loader.get(loader)) is not None and progress.missed_epoch_end is not None:
            self._align_restored_schedulers(loader, *progress.missed_epoch_end)
            progress.missed_epoch_end = None

    def end_loop(self, loader: int) -> None:
        if loader in self._open_loaders:
            self._open_loaders.remove(loader)
            progress = self._progress_by_loader[loader]
            has_stepped = any(state.num_calls_in_batch for state in progress.schedulers.values())
            progress.was_left_before_step = progress.is_in_batch and not has_stepped
            progress.was_left_by_break = progress.is_in_batch
            progress.is_in_batch = False
            for state in progress.schedulers.values():
                state.num_calls_in_batch = 0

    # --- the run's position, and the steps up to it ---

    def _add_new_schedulers(self, loader: int) -> _LoaderProgress:
        progress = self._progress_by_loader.setdefault(loader, _LoaderProgress())
        for scheduler, step in self._schedulers[len(progress.schedulers) :]:
            progress.schedulers[id(scheduler)] = _SchedulerProgress(scheduler, step, _num_steps(scheduler))
        return progress

    def _previous_epoch_length(self, loader: int) -> int:
        """Returns the run's steps in the previous epoch. After a ``break``, that is known only when all workers have
        left the epoch."""
        num_started = self._run.started_batch_counts(loader)[0]
        return -(-num_started // self._num_workers) - self._progress_by_loader[loader].was_left_before_step

    def _position(self, loader: int, *, is_batch_done: bool) -> int:
        """Returns the step of the epoch to which this worker's batch belongs, or to which its next batch belongs if
        ``is_batch_done``."""
        progress = self._progress_by_loader[loader]
        num_earlier = max(self._run.started_batch_counts(loader)[1] - 1, 0)
        if self._round_length:
            # In a full round of local SGD, all workers take the same number of steps. So within a round, count only
            # this worker's own batches.
            start = num_earlier // self._num_workers // self._round_length * self._round_length
            if (stop := start + self._round_length) <= (progress.length or 0):
                return min(max(progress.batch_position + progress.is_in_batch, start), stop)
        return (num_earlier + is_batch_done) // self._num_workers

    def _end_batch(self, progress: _LoaderProgress, position: int) -> None:
        self._add_lag(progress, position)
        for state in progress.schedulers.values():
            if progress.is_in_batch and state.num_calls_in_batch != 1:
                state.lag = 0
                state.streak = 0
                state.min_streak = _MIN_STREAK_AFTER_SKIP
            state.num_calls_in_batch = 0
            self._catch_up(state)
        progress.is_in_batch = False

    def _add_lag(self, progress: _LoaderProgress, position: int) -> None:
        """Advances the run's position to ``position``. Never moves it back, even when a lost worker's batches have to
        be started again."""
        for state in progress.schedulers.values():
            state.lag += max(position - progress.position, 0)
        progress.position = max(position, progress.position)

    def _catch_up(self, state: _SchedulerProgress) -> None:
        while state.is_per_batch and state.lag > 0:
            self._step(state)

    def _step(self, state: _SchedulerProgress) -> None:
        state.lag -= 1
        self._is_stepping = True
        try:
            state.step()
        finally:
            self._is_stepping = False

    def _align_restored_schedulers(self, loader: int, epoch: int, position: int) -> None:
        """Computes how many steps each restored scheduler is behind the run. Called before a restarted worker's first
        batch, and after each epoch that ends before that batch.

        A scheduler is left unchanged if it had skipped batches, or if its step count shows that it does not step once
        per batch.
        """
        progress = self._progress_by_loader[loader]
        saved = self._saved_by_loader.get(str(loader), _SavedProgress())
        progress.position = position
        if progress.length is None or progress.first_epoch is None:
            return
        if saved.length == progress.length:
            self._restore_left_out_steps(loader, saved, epoch)
        for index, state in enumerate(progress.schedulers.values()):
            if index in saved.skipping_schedulers:
                state.min_streak = _MIN_STREAK_AFTER_SKIP
            if state.initial_epoch is None or state.skips_batches:
                continue
            steps = _num_steps(state.scheduler)
            initial_steps = state.initial_steps
            min_steps = initial_steps + (progress.first_epoch - state.initial_epoch) * progress.length
            epoch_start = initial_steps + (epoch - state.initial_epoch) * progress.length
            if not state.initial_epoch:  # for a later scheduler, it is unknown which of these steps came before it
                min_steps = max(min_steps - progress.num_left_out, initial_steps)
                epoch_start -= progress.num_left_out
            if min_steps - _MAX_MISSING_STEPS <= steps <= epoch_start + progress.length:
                state.lag = epoch_start + position - steps
                # Treat the scheduler as per-batch if it has stepped on each batch of an epoch, and is still in use.
                if steps + state.was_stepped_on_dummy_batch > min_steps > initial_steps:
                    state.streak = state.min_streak
                    state.scheduler.optimizer._opt_called = True  # type: ignore[attr-defined]  # else torch warns
                    self._catch_up(state)

    def _restore_left_out_steps(self, loader: int, saved: _SavedProgress, epoch: int) -> None:
        progress = self._progress_by_loader[loader]
        progress.was_left_before_step = saved.was_left_before_step
        progress.was_left_by_break = saved.was_left_by_break
        progress.num_left_out_last = saved.num_left_out_last
        # A resumed run has no count of an epoch that ended before the checkpoint, so assume that of the epoch before.
        if saved.length and saved.was_left_by_break and self._run.started_batch_counts(loader)[0]:
            progress.num_left_out_last = saved.length - self._previous_epoch_length(loader)
        progress.num_left_out = saved.num_left_out + (epoch - saved.epoch) * progress.num_left_out_last


def _num_steps(scheduler: LRScheduler) -> int:
    return int(getattr(scheduler, "last_epoch", 0))  # ``ChainedScheduler`` has no ``last_epoch``
