"""Makes the schedulers that a script steps after each batch follow the run's schedule (``protocol/schedule.py``).

During a training loop, the script's call of ``scheduler.step()`` takes as many steps as the run has advanced: none, one
or several. Other schedulers, and calls outside of batches, are left alone.
"""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack
from functools import partial
from typing import Protocol
from weakref import WeakSet

from torch.optim.lr_scheduler import LRScheduler

from paceline.core.checkpoint import schedulers
from paceline.core.restart.script_restart import RunConnection
from paceline.protocol.schedule import UNKNOWN_PROGRESS, EpochProgress, SchedulerProgress, ScheduleSize
from paceline.protocol.script_loaders import ScriptLoader


class ScheduleState(Protocol):
    @property
    def schedule_start(self) -> int:
        """The schedule position at the start of the current epoch, or between epochs of the next one."""

    def schedule_progress(self, loader: int) -> EpochProgress | None:
        """Returns None if schedulers do not follow the run in the open loop over ``loader``."""


class SchedulerTracker:
    """Follows one training loop at a time: the first that gets a batch. ``ScriptLoopTracker`` reports the loops."""

    def __init__(self, runtime: RunConnection, run: ScheduleState) -> None:
        self._runtime = runtime
        self._run = run
        self._progress = runtime.script_state.scheduler_progress
        self._num_batches = Counter[int]()  # in the open loop over each loader
        self._loader: int | None = None
        # False until the script steps in the loop, which may also be a peek or an evaluation in training mode.
        self._has_trained_in_loop = False
        self._first_batch = 0  # of the loop, that this tracker has followed
        self._has_followed_loop = False
        self._schedulers: list[LRScheduler] = []
        self._newest_scheduler_id = -1
        self._newest_id_before_training = -1
        self._patches = ExitStack()
        self._called_in_batch = set[LRScheduler]()
        self._uncalled_at_break = WeakSet[LRScheduler]()
        self._is_stepping = False

    def describe_size(self, record: ScriptLoader, *, has_stepped: bool) -> ScheduleSize:
        newest_id = schedulers.newest_scheduler_id()
        self._newest_id_before_training = self._newest_id_before_training if has_stepped else newest_id
        is_by_length = record.is_initial_length_read and newest_id <= self._newest_id_before_training
        return ScheduleSize(record.initial_length, is_by_length)

    def start_batch(self, loader: int, *, is_prefetched: bool) -> None:
        """``is_prefetched``: the script will step its schedulers for an earlier batch than this one."""
        self._num_batches[loader] += 1
        newest_id = schedulers.newest_scheduler_id()
        if self._loader not in (None, loader) or newest_id < 0:
            return
        if is_prefetched or (run := self._run.schedule_progress(loader)) is None:
            self._stop_following()
            return
        position = run.position(self._num_batches[loader], is_batch_done=False)
        if self._loader is None:
            self._has_trained_in_loop = False
            self._first_batch = self._num_batches[loader]
            # The script may switch to another scheduler in this epoch, so wait for its call. A restarted script cannot
            # wait, since the others may be far ahead.
            position = run.start if self._has_followed_loop and self._num_batches[loader] == 1 else position
        elif self._has_trained_in_loop:
            self._end_batch()
        elif newest_id == self._newest_scheduler_id:
            return
        if newest_id != self._newest_scheduler_id:
            self._patch_schedulers(run.start if self._num_batches[loader] == 1 else position)
        self._loader = loader
        self._has_followed_loop = True
        for scheduler in self._schedulers:
            self._follow(scheduler, position)

    def _patch_schedulers(self, position: int) -> None:
        """``position``: where new schedulers begin."""
        self._stop_following()  # also frees the schedulers that the script has dropped
        self._newest_scheduler_id = schedulers.newest_scheduler_id()
        found = self._runtime.script_state.find_schedulers(self._runtime.dist_optimizers)
        self._schedulers = [*filter(schedulers.can_step_without_metric, schedulers.top_level_schedulers(found))]
        for scheduler in self._schedulers:
            self._progress.setdefault(scheduler, SchedulerProgress(position))
            self._patches.enter_context(schedulers.intercept_step(scheduler, partial(self._on_step, scheduler)))

    def _on_step(self, scheduler: LRScheduler, has_arguments: bool) -> bool:
        """Returns True if the script's call must have no further effect."""
        loader = self._loader
        run = None if loader is None or self._is_stepping else self._run.schedule_progress(loader)
        if loader is None or run is None or scheduler not in self._progress:
            return False
        self._begin_training(loader, run)
        progress = self._progress[scheduler].after_call(
            is_first_in_batch=not has_arguments and scheduler not in self._called_in_batch
        )
        self._called_in_batch.add(scheduler)
        is_frozen = self._runtime.schedulers_frozen  # a resumed run will train on this batch
        self._progress[scheduler] = progress.advance(not (progress.is_per_batch or is_frozen))
        if progress.is_per_batch and not is_frozen:
            self._follow(scheduler, run.position(self._num_batches[loader], is_batch_done=True))
        return progress.is_per_batch

    def _begin_training(self, loader: int, run: EpochProgress) -> None:
        """Counts the loop's batches so far as skipped by all schedulers."""
        if not self._has_trained_in_loop and (batch := self._num_batches[loader]) > self._first_batch:
            self._end_batch()
            for scheduler in self._schedulers:
                self._follow(scheduler, run.position(batch, is_batch_done=False))
        self._has_trained_in_loop = True

    def _follow(self, scheduler: LRScheduler, position: int) -> None:
        self._progress[scheduler], steps = self._progress.get(scheduler, UNKNOWN_PROGRESS).follow(position)
        self._is_stepping = True
        try:
            schedulers.step_scheduler(scheduler, steps)
        finally:
            self._is_stepping = False

    def _end_batch(self) -> None:
        for scheduler in self._uncalled_schedulers():
            self._progress[scheduler] = self._progress[scheduler].after_batch_without_call()
        self._called_in_batch.clear()

    def _uncalled_schedulers(self) -> list[LRScheduler]:
        return [each for each in self._progress if each not in self._called_in_batch]

    def before_real_step(self) -> None:
        if self._loader is None:
            self._progress.clear()  # the run's position advances unseen
        elif not self._has_trained_in_loop and (run := self._run.schedule_progress(self._loader)) is not None:
            self._begin_training(self._loader, run)

    def start_dummy_batch(self) -> None:
        """A worker without a batch will follow the run at the epoch's end."""
        following = [scheduler for scheduler, progress in self._progress.items() if progress.is_per_batch]
        self._patches.enter_context(schedulers.freeze_schedulers(following))

    def end_loop(self, loader: int, *, exited_early: bool, was_resumed: bool) -> None:
        """``was_resumed``: True if a restarted script began this loop in mid-epoch. It then counts as a training loop,
        even if it ends with ``break`` before its first step."""
        self._num_batches.pop(loader, None)
        if loader == self._loader and (self._has_trained_in_loop or (exited_early and was_resumed)):
            if exited_early:
                self._uncalled_at_break.update(self._uncalled_schedulers())
            else:
                self._end_batch()
            self._progress.update({each: progress.after_loop() for each, progress in self._progress.items()})
        if self._loader in (None, loader):
            self._stop_following()

    def confirm_break(self) -> None:
        """Called when the script continues after a loop, which therefore did not end by an exception. The run counts
        the batch of a ``break``, so a scheduler that has left it out must not make up for it."""
        for scheduler in set(self._uncalled_at_break).intersection(self._progress):
            self._progress[scheduler] = self._progress[scheduler].advance(1)
        self._uncalled_at_break.clear()

    def _stop_following(self) -> None:
        self._patches.close()
        self._schedulers = []
        self._newest_scheduler_id = -1
        self._called_in_batch.clear()
        self._loader = None

    def follow_to_epoch_start(self) -> None:
        """Takes the steps of the last epoch for which this worker had no batch."""
        if self._loader is None:
            for scheduler, progress in list(self._progress.items()):
                if progress.position < self._run.schedule_start:
                    self._follow(scheduler, self._run.schedule_start)
