"""Detects training loaders whose epochs do not end in a barrier of all workers.

There are two cases. A script may call ``next(iter(loader))`` for every batch. Or it restarts a short loader while it
iterates over a longer one; workers then wait for each other only at the end of the longer loader.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

MAX_EMPTY_EPOCHS = 1000  # after this many epochs in a row without a batch, a worker raises an error
_UNSYNCED_EPOCH_BASE = 1 << 31  # first number for epochs that a worker counts on its own, without a barrier


@dataclass
class LoaderLoop:
    """The state of one loop of this worker's script over a loader: a training epoch or an evaluation."""

    length: int  # ``len(loader)``; -1 if this may differ between workers
    in_training_mode: bool  # True if the model was in training mode when the loop began
    batch_count_at_start: int  # number of batches, of all loaders, that the script had read before this loop
    step_count_at_start: int  # number of this worker's optimizer steps before the loop
    start_grad_version: int  # version counter of the gradients when this loop began; every backward pass changes it
    previous_training_loader: int | None  # number of the loader that the script trained on before this loop
    batch_count_at_last_batch: int = 0  # like ``batch_count_at_start``, but counted up to this loop's latest batch
    ranks_at_start: tuple[int, ...] = ()  # the workers that share the loop if it is an evaluation
    has_yielded_batch: bool = False
    was_single_batch_peek: bool = False  # True if the script took one batch and left, as ``next(iter(loader))`` does
    may_be_empty: bool = False  # True if the shard is empty, or this worker's dead predecessor had already begun it


class UnsyncedEpochs:
    """Numbers the epochs that a worker finishes without waiting for the other workers. The number seeds the shuffle, so
    all workers shuffle alike and read different shards."""

    def __init__(self) -> None:
        self.latest_loop_by_loader: dict[int, LoaderLoop] = {}  # loader -> the script's latest loop over it
        # Short loaders that the script restarts while it iterates over a longer loader.
        self.cycled_short_loaders: set[int] = set()
        # Loader -> number of training epochs in a row without a batch.
        self.empty_epoch_streak_by_loader: dict[int, int] = {}
        # Loader -> epochs that this worker has finished alone since the last barrier.
        self._epoch_count_by_loader: dict[int, int] = {}
        self._epochs_at_last_barrier = 0  # how many epochs the run had finished at the last barrier

    def next_unsynced_epoch(self, loader: int) -> int | None:
        """Returns the number of the next epoch over the loader if each worker counts its own epochs, otherwise None."""
        if loader not in self._epoch_count_by_loader:
            return None
        return (
            _UNSYNCED_EPOCH_BASE
            | (self._epochs_at_last_barrier << 12) + self._epoch_count_by_loader[loader] & _UNSYNCED_EPOCH_BASE - 1
        )

    def restore_epoch(self, loader: int, epoch: int) -> None:
        """Restores this worker's own epoch count for a loader. ``epoch``: a result of ``next_unsynced_epoch``. Does
        nothing if ``epoch`` is an ordinary epoch that all workers share."""
        if epoch >= _UNSYNCED_EPOCH_BASE:
            self._epoch_count_by_loader[loader] = epoch - _UNSYNCED_EPOCH_BASE - (self._epochs_at_last_barrier << 12)

    def add_loop(self, loader: int, loop: LoaderLoop) -> None:
        previous = self.latest_loop_by_loader.get(loader)
        is_empty_repeat = (
            loop.in_training_mode
            and previous is not None
            and previous.batch_count_at_start == loop.batch_count_at_start
        )
        self.empty_epoch_streak_by_loader[loader] = (
            self.empty_epoch_streak_by_loader.get(loader, 0) + 1 if is_empty_repeat else 0
        )
        self.latest_loop_by_loader[loader] = loop
        self.cycled_short_loaders.discard(loader)

    def detect_cycled_short_loader(self, loader: int, active_loaders: Collection[int]) -> int | None:
        """Detects a short loader that the script restarts while it iterates over a longer one. Adds it to
        ``cycled_short_loaders`` and returns its number; returns None if there is no new one. Of two equally long
        loaders, the one that was wrapped first counts as longer.
        """
        loop = self.latest_loop_by_loader[loader]
        for index in active_loaders:
            other = self.latest_loop_by_loader[index]
            if index != loader and loop.in_training_mode and self.was_read_during_loop(index, loop):
                shorter = min((loop.length, -loader, loader), (other.length, -index, index))[-1]
                if shorter not in self.cycled_short_loaders:
                    self.cycled_short_loaders.add(shorter)
                    return shorter
        return None

    def was_read_during_loop(self, loader: int, loop: LoaderLoop) -> bool:
        """True if the script has read training batches from ``loader`` during ``loop``, a loop over another loader."""
        other = self.latest_loop_by_loader[loader]
        return other.in_training_mode and other.batch_count_at_last_batch > loop.batch_count_at_start

    def count_epoch(self, loader: int, initial_count: int = 0) -> None:
        """Counts a finished epoch over the loader. ``initial_count``: the count to start from, if the loader has none
        yet."""
        self._epoch_count_by_loader[loader] = self._epoch_count_by_loader.get(loader, initial_count) + 1

    def reset_counts(self, num_finished_epochs: int) -> None:
        """Sets this worker's own epoch counts to 0 after a barrier. ``num_finished_epochs``: epochs that the run has
        finished."""
        if num_finished_epochs > self._epochs_at_last_barrier:  # the run has finished an epoch since the last call
            self.empty_epoch_streak_by_loader.clear()
        self._epoch_count_by_loader = dict.fromkeys(self._epoch_count_by_loader, 0)
        self._epochs_at_last_barrier = num_finished_epochs

    def forget_loader(self, loader: int) -> None:
        """Stops this worker's own epoch count for the loader, because all workers have finished an epoch together."""
        self._epoch_count_by_loader.pop(loader, None)
