"""Holds the runtime's record of each wrapped loader, and the rules by which a record changes.

A loader's ``LoopPhase`` follows ``_PHASE_TRANSITIONS``, and each loop ends with a ``LoopOutcome``.

Some training epochs are *unsynced*: they end in no barrier. A script may call ``next(iter(loader))`` for every batch.
Or it restarts a short loader, a *second loader*, while it iterates over a longer one. Each worker numbers these epochs
itself. The number seeds the shuffle, so all workers shuffle alike and read different shards.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Literal

from paceline.protocol.sharding import ShardAssignment
from paceline.protocol.transitions import next_state, unchanged

UNSYNCED_EPOCH_BASE = 1 << 31  # first number of unsynced epochs


class LoopPhase(Enum):
    UNREAD = auto()  # the script has begun no loop over the loader, except in a replay
    OPEN = auto()  # the script is iterating over the loader
    CLOSED = auto()
    BARRIER_DUE = auto()  # the script has left an epoch with ``break``, and the worker has not waited at its end yet
    REOPENED = auto()  # open again, while the barrier of an earlier loop is still due


LoopEvent = Literal["open", "restore", "close", "defer barrier", "enter barrier"]

# A script with two iterators over one loader opens, closes and leaves its loop twice. A replay closes it unopened.
_PHASE_TRANSITIONS: dict[LoopEvent, dict[Enum, LoopPhase]] = {
    "open": {
        LoopPhase.UNREAD: LoopPhase.OPEN,
        LoopPhase.CLOSED: LoopPhase.OPEN,
        LoopPhase.BARRIER_DUE: LoopPhase.REOPENED,
        **unchanged(LoopPhase.OPEN, LoopPhase.REOPENED),
    },
    "restore": {LoopPhase.UNREAD: LoopPhase.CLOSED, **unchanged(LoopPhase.OPEN, LoopPhase.CLOSED)},
    "close": {
        LoopPhase.OPEN: LoopPhase.CLOSED,
        LoopPhase.REOPENED: LoopPhase.BARRIER_DUE,
        **unchanged(LoopPhase.UNREAD, LoopPhase.CLOSED, LoopPhase.BARRIER_DUE),
    },
    "defer barrier": {
        LoopPhase.OPEN: LoopPhase.REOPENED,
        LoopPhase.CLOSED: LoopPhase.BARRIER_DUE,
        **unchanged(LoopPhase.BARRIER_DUE, LoopPhase.REOPENED),
    },
    "enter barrier": {LoopPhase.BARRIER_DUE: LoopPhase.CLOSED, LoopPhase.REOPENED: LoopPhase.OPEN},
}


class LoopOutcome(Enum):
    """What a finished loop was for this worker."""

    TRAINED = auto()  # ends in a barrier
    EVALUATED = auto()  # ends in no barrier, since scripts evaluate within an epoch, and often only on worker 0
    EMPTY = auto()  # the worker got no batch, so it waits at the barrier to see whether the other workers have trained


@dataclass(slots=True)
class LoaderLoop:
    """One loop of this worker's script over a loader: a training epoch or an evaluation."""

    length: int = -1  # ``len(loader)``; -1 if this may differ between workers
    in_training_mode: bool = False  # True if the model was in training mode when the loop began
    batch_count_at_start: int = -1  # number of batches, of all loaders, that the script had read before this loop
    step_count_at_start: int = 0  # number of this worker's optimizer steps before the loop
    start_grad_version: int = 0  # version counter of the gradients when this loop began; every backward pass changes it
    previous_training_loader: int | None = None  # number of the loader that the script trained on before this loop
    batch_count_at_last_batch: int = 0  # like ``batch_count_at_start``, but counted up to this loop's latest batch
    ranks_at_start: tuple[int, ...] = ()  # the workers that share the loop if it is an evaluation
    has_yielded_batch: bool = False
    was_single_batch_peek: bool = False  # True if the script took one batch and left, as ``next(iter(loader))`` does
    may_be_empty: bool = False  # True if the shard is empty, or this worker's dead predecessor had already begun it

    def has_computed_gradients(self, num_steps: int, grad_version: int) -> bool:
        """True if the script has taken a step or run a backward pass since this loop began."""
        return (num_steps, grad_version) != (self.step_count_at_start, self.start_grad_version)

    def was_read_during(self, other: LoaderLoop) -> bool:
        """True if the script has read training batches in this loop since the ``other`` loop began."""
        return self.in_training_mode and self.batch_count_at_last_batch > other.batch_count_at_start


@dataclass(slots=True)
class EpochShard:
    """This worker's part of the current epoch over a loader."""

    assignment: ShardAssignment | None = None
    # (epoch, number of times it was resharded); None unless the workers have agreed on their shards.
    sharding: tuple[int, int] | None = None
    is_unfinished: bool = False  # True while this worker has a shard of a loop in training mode
    is_leased: bool = False  # True if the workers reserve the batches one by one


@dataclass(slots=True)
class LoaderProgress:
    """How far this worker is in one loader."""

    batch_size: int = 0  # 0 if unknown
    phase: LoopPhase = LoopPhase.UNREAD
    outcome: LoopOutcome | None = None  # of the loops that end in a barrier; see ``record_outcome``
    loop: LoaderLoop = field(default_factory=LoaderLoop)  # the latest loop
    is_second: bool = False  # True if the script restarts this loader while it iterates over a longer one
    is_interleaved: bool = False  # True once the script has read this loader while it also trained on another one
    num_unsynced_epochs: int | None = None  # counted since the last barrier; None if the epochs end in a barrier
    num_empty_epochs: int = 0  # number of training epochs in a row without a batch
    # A loop in training mode that the script has left before any backward pass, and may still train on.
    peek: LoaderLoop | None = None
    samples_before_peek: int | None = None  # None inside another loop, or once the peek's samples are uncounted
    grad_version_at_replay_start: int | None = None
    call_site: str = ""  # on worker 0: the script's line of the last loop; "" if that loop ignores its batches
    shard: EpochShard = field(default_factory=EpochShard)
    position: tuple[int, int] = (0, 0)  # (ID of the epoch or 0 before the first, batches read of this worker's shard)
    samples_at_epoch_start: int = 0  # number of samples, of all loaders, that the script had read before the epoch
    num_prefetched: int = 0  # number of batches that the script has read but not trained on
    num_ahead_of_snapshot: int = 0  # prefetched batches that count as read after a snapshot of the variables
    was_gradient_applied: bool | None = None  # None if the worker has sent no gradient since the script last asked
    # If the run resumed with another batch size: (the unfinished epoch, batches that each worker had trained on).
    resharded_on_resume: tuple[int, tuple[int, ...]] | None = None

    @property
    def is_training(self) -> bool:
        return self.outcome is LoopOutcome.TRAINED

    def record_outcome(self, outcome: LoopOutcome) -> None:
        """Records how an epoch has ended. A loader that was once trained on stays a training loader."""
        if not self.is_training:
            self.outcome = outcome

    def classify_loop(self, num_steps: int, grad_version: int, *, has_run_trained: bool = False) -> LoopOutcome:
        """Returns the outcome of the latest loop, if it ends at this step count and version of the gradients.
        ``has_run_trained``: this process continues a run that has trained on the loader."""
        loop = self.loop
        # With gradient accumulation, an epoch may have no optimizer step. If a gradient has changed, it was training.
        has_accumulated = loop.has_yielded_batch and grad_version != loop.start_grad_version
        # A worker with an empty shard counts an epoch only if the loader is known to be for training.
        had_empty_shard = loop.may_be_empty and (loop.in_training_mode or not loop.was_single_batch_peek)
        if (
            num_steps > loop.step_count_at_start
            or (has_accumulated and (self.shard.is_leased or self.is_training))
            or (has_accumulated and has_run_trained and loop.in_training_mode)
            or (had_empty_shard and self.is_training)
        ):
            return LoopOutcome.TRAINED
        return LoopOutcome.EVALUATED if loop.has_yielded_batch else LoopOutcome.EMPTY

    def count_unsynced_epoch(self, initial_count: int = 0) -> None:
        """``initial_count``: the count to start from, if the loader has none yet."""
        self.num_unsynced_epochs = (initial_count if self.num_unsynced_epochs is None else self.num_unsynced_epochs) + 1


class LoaderTable(defaultdict[int, LoaderProgress]):
    """Maps a loader's number, from 0, to its record. A record may exist before the script wraps its loader, since a
    restarted script may skip epochs first."""

    def __init__(self) -> None:
        super().__init__(LoaderProgress)
        self.num_wrapped = 0
        self.active: set[int] = set()  # loaders with an open loop; cached from the phases, since each step needs it
        self.training_loader: int | None = None  # the loader whose batches the script trains on
        self._epochs_at_last_barrier = 0  # how many epochs the run had finished at the last barrier

    @property
    def wrapped(self) -> list[LoaderProgress]:
        return [self[loader] for loader in range(self.num_wrapped)]

    def advance(self, loader: int, event: LoopEvent) -> None:
        record = self[loader]
        record.phase = next_state(record.phase, event, _PHASE_TRANSITIONS[event])
        # Update in place: the garbage collector may close another loader's loop at any time.
        (self.active.add if record.phase in (LoopPhase.OPEN, LoopPhase.REOPENED) else self.active.discard)(loader)

    def in_phases(self, *phases: LoopPhase) -> set[int]:
        return {loader for loader in range(self.num_wrapped) if self[loader].phase in phases}

    def open_loop(self, loader: int, loop: LoaderLoop) -> None:
        record = self[loader]
        is_empty_repeat = loop.in_training_mode and record.loop.batch_count_at_start == loop.batch_count_at_start
        record.num_empty_epochs = record.num_empty_epochs + 1 if is_empty_repeat else 0
        record.is_second &= loop.in_training_mode and self.training_loader in self.active - {loader}
        record.loop = loop
        self.advance(loader, "open")

    def restore_second_loader(self, loader: int, loop: LoaderLoop, epoch: int) -> None:
        """``epoch``: a result of ``next_unsynced_epoch``, or an ordinary epoch that all workers share."""
        record = self[loader]
        record.loop = loop
        record.is_second = True
        if epoch >= UNSYNCED_EPOCH_BASE:
            record.num_unsynced_epochs = epoch - UNSYNCED_EPOCH_BASE - (self._epochs_at_last_barrier << 12)
        self.advance(loader, "restore")

    def detect_second_loader(self, loader: int) -> int | None:
        """If the script reads ``loader`` and another one in turns, marks the shorter as a second loader and returns its
        number. Returns None if there is no new one. Of two equally long loaders, the first wrapped counts as longer.
        """
        loop = self[loader].loop
        for index in self.active:
            other = self[index].loop
            if index != loader and loop.in_training_mode and other.was_read_during(loop):
                shorter = min((loop.length, -loader, loader), (other.length, -index, index))[-1]
                if not self[shorter].is_second:
                    self[shorter].is_second = True
                    return shorter
        return None

    def next_unsynced_epoch(self, loader: int) -> int | None:
        """Returns the number of the next epoch over the loader if each worker counts its own epochs, otherwise None."""
        if (count := self[loader].num_unsynced_epochs) is None:
            return None
        return UNSYNCED_EPOCH_BASE | (self._epochs_at_last_barrier << 12) + count & UNSYNCED_EPOCH_BASE - 1

    def reset_counts(self, num_finished_epochs: int) -> None:
        """Restarts this worker's own epoch counts after a barrier. ``num_finished_epochs``: those of the run."""
        for record in self.wrapped:
            if num_finished_epochs > self._epochs_at_last_barrier:
                record.num_empty_epochs = 0
            record.num_unsynced_epochs = None if record.num_unsynced_epochs is None else 0
        self._epochs_at_last_barrier = num_finished_epochs
