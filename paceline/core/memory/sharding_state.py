"""Stores on the shared status board how an epoch's batches are divided among workers (``protocol/sharding.py``).

A *deal* is one such division. If a worker is lost, its remaining batches are dealt again. The board stores two epochs
of each loader, since a worker may begin the next epoch before the other workers.
"""

from __future__ import annotations

from collections.abc import Sequence

from paceline.core.memory.journal import JournaledArray
from paceline.protocol.sharding import ShardingHistory
from paceline.protocol.sync_steps import place_of
from paceline.protocol.update_log import from_masks, to_masks

PASSES = 2  # how many epochs of each loader the board stores
# number of low bits that hold a lost worker's count of trained batches; the high bits say when it was lost
_COUNT_BITS = 41


def words_of_shares(workers: int) -> int:
    """Returns how many 64-bit words are needed to record which workers share an epoch's batches: two for counters, then
    a bit for each worker."""
    return 2 + -(-workers // 64)


class ShardingState:
    """Records how each epoch's batches are divided among workers. Write only while holding the run's lock.

    For each lost worker, ``outs`` packs two numbers into one integer: the last assignment of batches that included the
    worker, and how many of those batches were trained on.
    """

    def __init__(
        self,
        shardings: JournaledArray,
        lost: JournaledArray,
        shares: JournaledArray,
        outs: JournaledArray,
        workers: int,
    ) -> None:
        self._shardings, self._lost, self._shares, self._outs, self._workers = shardings, lost, shares, outs, workers
        self._size = words_of_shares(workers)

    def dealt(self, loader: int, number: int) -> ShardingHistory | None:
        """Returns how the batches of epoch ``number`` (from 0) are divided, or None if they are not divided yet."""
        place = place_of(loader, number)
        start, outs = place * self._size, place * self._workers
        if self._shares[start] != number + 1:
            return None
        first = self._shares[start + 1]
        shard_owners = from_masks([self._shares[start + word] for word in range(2, self._size)])
        words = ((worker, self._outs[outs + worker]) for worker in shard_owners)
        known = {w: (first + (word >> _COUNT_BITS) - 1, word & (1 << _COUNT_BITS) - 1) for w, word in words if word}
        return ShardingHistory(first, self._shardings[place], shard_owners, known)

    def settle(self, loader: int, number: int, workers: Sequence[int]) -> None:
        """Divides epoch ``number`` among ``workers``. Overwrites epoch ``number - 2``, which must be over."""
        place, masks = place_of(loader, number), to_masks(workers, self._size - 2)
        for word, value in enumerate((number + 1, self._shardings[place], *masks)):
            self._shares[place * self._size + word] = value
        for worker in range(self._workers):
            self._outs[place * self._workers + worker] = 0
        self._lost[place] = 0

    def passes(self) -> list[tuple[int, int]]:
        """Returns (loader, number of the epoch) for each stored epoch."""
        words = [(place, self._shares[place * self._size]) for place in range(len(self._shardings))]
        return [(place // PASSES, word - 1) for place, word in words if word]

    def take_out(self, loader: int, number: int, worker: int, batches: int) -> None:
        """Excludes a lost worker from the epoch. ``batches``: how many of its assigned batches were trained on."""
        place = place_of(loader, number)
        sharding = self._shardings[place] - self._shares[place * self._size + 1]
        self._outs[place * self._workers + worker] = sharding + 1 << _COUNT_BITS | batches

    def lose(self, loader: int, number: int) -> None:
        """Records that a worker has died and is not replaced, so that the epoch's remaining batches are divided
        again."""
        self._lost[place_of(loader, number)] = 1

    def reshard(self, loader: int, number: int) -> None:
        place = place_of(loader, number)
        self._lost[place] = 0
        self._shardings[place] += 1
