"""Stores in the shared run state how an epoch's batches are divided among workers (``protocol/sharding.py``).

A *sharding* is one such division. If a worker is lost, its remaining batches are resharded. The run state stores two
epochs of each loader, since a worker may begin the next epoch before the other workers.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from paceline.core.memory.journal import JournaledArray
from paceline.protocol.sharding import MAX_JOINS_PER_EPOCH, WORKER_JOINED, WORKER_LOST, ShardingHistory
from paceline.protocol.sync_steps import epoch_slot
from paceline.protocol.update_log import masks_to_ranks, ranks_to_masks

NUM_STORED_EPOCHS = 2  # how many epochs of each loader the run state stores
# number of low bits that hold a lost worker's count of trained batches; the high bits say when it was lost
_COUNT_BITS = 41


def num_shard_owner_words(workers: int) -> int:
    """Returns how many 64-bit words are needed to record which workers share an epoch's batches: two for counters, then
    a bit for each worker."""
    return 2 + -(-workers // 64)


def num_join_words(workers: int) -> int:
    """Returns how many words are needed to record an epoch's earlier shardings when a worker joins. The words hold the
    epoch, the number of words in use, and each sharding's number of shards and batch counts. Each lost worker may add a
    sharding."""
    return 2 + (workers + 1) * (MAX_JOINS_PER_EPOCH + 2 * workers)


class ShardingState:
    """Records how each epoch's batches are divided among workers. Write only while holding the run's lock.

    For each lost worker, ``lost_worker_progress`` packs two numbers into one integer: the last assignment of batches
    that included the worker, and how many of those batches were trained on. ``join_words`` has room for one
    epoch only: all workers are in that epoch when a worker joins.
    """

    def __init__(
        self,
        sharding_ids: JournaledArray,
        needs_reshard: JournaledArray,
        shard_owners: JournaledArray,
        lost_worker_progress: JournaledArray,
        join_words: JournaledArray,
        max_workers: int,
    ) -> None:
        self._join_words = join_words
        self._sharding_ids = sharding_ids
        self._needs_reshard_flags = needs_reshard
        self._shard_owners = shard_owners
        self._lost_worker_progress = lost_worker_progress
        self._max_workers = max_workers
        self._words_per_epoch = num_shard_owner_words(max_workers)

    def sharding_history(self, loader: int, epoch: int) -> ShardingHistory | None:
        """Returns how the batches of epoch ``epoch`` (from 0) are divided, or None if they are not divided yet."""
        slot = epoch_slot(loader, epoch)
        start = slot * self._words_per_epoch
        progress_start = slot * self._max_workers
        if self._shard_owners[start] != epoch + 1:
            return None
        first = self._shard_owners[start + 1]
        shard_owners = masks_to_ranks([self._shard_owners[start + word] for word in range(2, self._words_per_epoch)])
        words = ((worker, self._lost_worker_progress[progress_start + worker]) for worker in shard_owners)
        progress_by_worker = {
            w: (first + (word >> _COUNT_BITS) - 1, word & (1 << _COUNT_BITS) - 1) for w, word in words if word
        }
        before_join = self._batches_done_before_join(loader, epoch)
        return ShardingHistory(first, self._sharding_ids[slot], shard_owners, progress_by_worker, before_join)

    def _batches_done_before_join(self, loader: int, epoch: int) -> tuple[tuple[int, ...], ...]:
        words = self._join_words
        if words[0] != _epoch_key(loader, epoch):
            return ()
        values = (words[2 + index] for index in range(words[1]))
        return tuple(tuple(islice(values, num_shards)) for num_shards in values)

    def has_room_for_join(self, loader: int, epoch: int) -> bool:
        return len(self._batches_done_before_join(loader, epoch)) < MAX_JOINS_PER_EPOCH

    def reshard_after_join(
        self, loader: int, epoch: int, batches_done: Sequence[Sequence[int]], workers: Sequence[int]
    ) -> None:
        """Divides the rest of the epoch among ``workers``. ``batches_done``: for each earlier sharding of the epoch,
        how many batches of each shard were trained on."""
        words = self._join_words
        num_stored = words[1] if words[0] == _epoch_key(loader, epoch) else 0
        values = [value for counts in batches_done for value in (len(counts), *counts)]
        for index in range(num_stored, len(values)):
            words[2 + index] = values[index]
        words[0] = _epoch_key(loader, epoch)
        words[1] = len(values)
        self.advance_sharding_id(loader, epoch)
        self.assign_epoch_to_workers(loader, epoch, workers)

    def assign_epoch_to_workers(self, loader: int, epoch: int, workers: Sequence[int]) -> None:
        """Divides epoch ``epoch`` among ``workers``. Overwrites epoch ``epoch - 2``, which must be over."""
        slot = epoch_slot(loader, epoch)
        masks = ranks_to_masks(workers, self._words_per_epoch - 2)
        for word, value in enumerate((epoch + 1, self._sharding_ids[slot], *masks)):
            self._shard_owners[slot * self._words_per_epoch + word] = value
        for worker in range(self._max_workers):
            self._lost_worker_progress[slot * self._max_workers + worker] = 0
        self._needs_reshard_flags[slot] = 0

    def stored_epochs(self) -> list[tuple[int, int]]:
        """Returns (loader, number of the epoch) for each stored epoch."""
        words = [(slot, self._shard_owners[slot * self._words_per_epoch]) for slot in range(len(self._sharding_ids))]
        return [(slot // NUM_STORED_EPOCHS, word - 1) for slot, word in words if word]

    def exclude_worker(self, loader: int, epoch: int, worker: int, batches: int) -> None:
        """Excludes a lost worker from the epoch. ``batches``: how many of its assigned batches were trained on."""
        slot = epoch_slot(loader, epoch)
        sharding = self._sharding_ids[slot] - self._shard_owners[slot * self._words_per_epoch + 1]
        self._lost_worker_progress[slot * self._max_workers + worker] = sharding + 1 << _COUNT_BITS | batches

    def request_reshard(self, loader: int, epoch: int, reason: int = WORKER_LOST) -> None:
        """Records that the epoch's remaining batches must be divided again."""
        self._needs_reshard_flags[epoch_slot(loader, epoch)] |= reason

    def is_join_pending(self, loader: int, epoch: int) -> bool:
        """True if the epoch must be resharded because a worker is joining. May be called without the lock."""
        return bool(self._needs_reshard_flags[epoch_slot(loader, epoch)] & WORKER_JOINED)

    def advance_sharding_id(self, loader: int, epoch: int) -> None:
        slot = epoch_slot(loader, epoch)
        self._needs_reshard_flags[slot] = 0
        self._sharding_ids[slot] += 1


def _epoch_key(loader: int, epoch: int) -> int:
    return loader + 1 << 32 | epoch
