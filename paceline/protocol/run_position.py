"""Turns the run's trained batches into its *schedule position*, which all schedulers follow.

A script sizes its schedule by ``len(loader)`` or in steps. With N workers, both assume one step for each N batches,
whichever worker lacks a batch, is faster, dies or joins. docs/design/data.md has the reasons.
"""

from __future__ import annotations

from typing import NamedTuple

from paceline.protocol.messages import NonNegativeInt
from paceline.protocol.step_units import SchedulePosition


class ScheduleSize(NamedTuple):
    initial_length: NonNegativeInt | None = None  # ``len(loader)`` with the run's initial workers
    # True if the script has read that length, and created its schedulers, before training. N then stays the initial
    # number of workers. Otherwise it is their current number, so that the schedule follows the steps.
    is_by_length: bool = False
    # True if the schedule is sized by the undivided loader. ``initial_length`` is then that loader's, and N is 1.
    is_undivided: bool = False


class RunPosition(NamedTuple):
    """How far all workers together are in the latest epoch over one loader."""

    epoch: int
    sharding: int
    batches_per_step: int  # N; 0 before the loader's first epoch
    # True while the initial workers step together, and none is missing except for a lack of batches. A step then counts
    # in full, however few batches it has.
    is_in_lockstep: bool = False
    num_lockstep_steps: int = 0
    num_trained: int = 0
    num_leftover: int = 0  # batches that followed the last step of their shard
    batch_offset: int = 0  # keeps the position where it was when N changed
    # True if the workers divide each batch. Then N is 1, and a batch counts once the first of its slices does.
    is_divided: bool = False

    @property
    def num_batches(self) -> int:
        """N times the schedule position within the epoch."""
        counted = 0 if self.is_in_lockstep else self.num_trained + self.num_leftover + self.batch_offset
        return max(counted, self.num_lockstep_steps * self.batches_per_step)

    def with_batches_per_step(self, count: int, size: ScheduleSize) -> RunPosition:
        if count == self.batches_per_step:
            return self
        done = self.num_trained + self.num_leftover
        # For a schedule sized by ``len(loader)``, the offset is whole steps, so a last partial step counts once.
        offset = -(-self.num_batches // self.batches_per_step) * count - done + done % count * size.is_by_length
        return self._replace(batches_per_step=count, is_in_lockstep=False, batch_offset=offset)


class EpochProgress(NamedTuple):
    """The run's position as a worker has read it. The worker adds the batches that it has not synchronized yet."""

    start: SchedulePosition  # of the epoch
    batches_per_step: int  # N
    num_batches: int  # of all workers
    # How many batches of this worker's loop ``num_batches`` includes; None if all, and also its current batch.
    num_own_batches: int | None
    length: int | None = None  # the epoch's steps, if they are known
    num_workers: int = 1  # each later batch of this worker stands for one batch of each
    has_worker_trained: bool = False  # True if the run has batches of this worker's shard, also from before a restart
    num_extra_steps: int = 0  # how much longer the epoch is than ``len(loader)``, since it began with other workers

    def position(self, batch: int, *, is_batch_done: bool) -> SchedulePosition:
        """Returns the schedule position before or after batch number ``batch``, from 1, of this worker's loop."""
        if self.num_own_batches is None:
            return self._after_batches(self.num_batches - 1 + is_batch_done)
        num_later = max(batch - 1 + is_batch_done - self.num_own_batches, 0)
        return self._after_batches(self.num_batches + num_later * self.num_workers)

    @property
    def end(self) -> SchedulePosition:
        """The schedule position at the epoch's end, if no batch follows."""
        return self._after_batches(self.num_batches + self.batches_per_step - 1)

    def _after_batches(self, num_batches: int) -> SchedulePosition:
        steps = num_batches // self.batches_per_step
        return SchedulePosition(self.start + (steps if self.length is None else min(steps, self.length)))
