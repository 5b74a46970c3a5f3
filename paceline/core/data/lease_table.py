"""Records which worker has reserved which batches of an epoch (``--assign lease``).

A worker *acquires* (reserves) a batch when its loader asks for data, maybe ahead of time. The worker *starts* the batch
when the script gets it. The batch is *committed* when a gradient computed from it was applied. A faster worker acquires
more batches, but one batch is set aside for each worker, so that no script finds an epoch empty. When no free batch is
left, a worker steals batches that others have acquired but not started. Each batch is stolen at most once.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from paceline.protocol.update_log import SharedInts

# Size of each worker's ring buffer of batches that are reserved but not yet trained on. On overflow, the oldest batch
# counts as trained on.
RING_SIZE = 1024
_HEADER_WORDS = 8
_EPOCH = 0
_NEXT_BATCH = 1
_NUM_COMMITTED = 2
_NUM_RELEASED = 3
# Batches started by all workers, not counting batches that were released again.
_NUM_STARTED = 4
# Offsets in a worker's record in shared memory. The first three fields are positions in its ring buffer of reserved
# batches: the oldest batch not yet trained on, the oldest unread batch, and the buffer's end. _GUARANTEED_BATCH holds 1
# + the index of a batch set aside for this worker, or 0. The ring buffer follows.
_FIRST_UNCOMMITTED = 0
_FIRST_UNSTARTED = 1
_RING_END = 2
_GUARANTEED_BATCH = 3
_WORDS_PER_WORKER = 4 + RING_SIZE
# bit flags of a reserved batch: _STOLEN by another worker, or _UNSTEALABLE
_STOLEN = 1
_UNSTEALABLE = 2


def words_needed(max_workers: int) -> int:
    return _HEADER_WORDS + max_workers * RING_SIZE + max_workers * _WORDS_PER_WORKER


class LeaseTable:
    """Tracks which worker has reserved which batches of one loader. ``words``: shared memory, initially zero. Hold the
    run's lock in all calls.
    """

    def __init__(self, words: SharedInts, max_workers: int) -> None:
        self._words = words
        self._max_workers = max_workers

    @property
    def num_started_in_epoch(self) -> int:
        """How many batches all workers have started. Needs no lock."""
        return self._words[_NUM_STARTED]

    def num_trained_in_epoch(self, epoch: int) -> int:
        return self._words[_NUM_COMMITTED] if self._words[_EPOCH] == epoch + 1 else 0

    @property
    def num_released_batches(self) -> int:
        """The number of batches that workers have reserved and then released, so that others can reserve them."""
        return self._words[_NUM_RELEASED]

    @property
    def is_unused(self) -> bool:
        """True if no worker has begun an epoch over this loader."""
        return not self._words[_EPOCH]

    def epoch_progress(self) -> tuple[int, int, list[int], int]:
        """Returns the epoch's progress: (epoch, first batch never reserved, earlier batches not yet trained on, number
        of batches trained on).
        """
        words = self._words
        untrained = {words[position] >> 2 for position in range(_HEADER_WORDS, _HEADER_WORDS + words[_NUM_RELEASED])}
        for worker in range(self._max_workers):
            start = self._worker_offset(worker)
            untrained |= {
                lease >> 2
                for lease in self._unstolen_leases(worker, words[start + _FIRST_UNCOMMITTED], words[start + _RING_END])
            }
            untrained |= {words[start + _GUARANTEED_BATCH] - 1} if words[start + _GUARANTEED_BATCH] else set()
        return words[_EPOCH] - 1, words[_NEXT_BATCH], sorted(untrained), words[_NUM_COMMITTED]

    def restore_progress(self, epoch: int, first_unleased: int, untrained: Sequence[int], committed: int = 0) -> None:
        """Restores an unfinished epoch from the result of ``epoch_progress()``. Any worker may reserve the remaining
        batches."""
        words = self._words
        words[_EPOCH] = epoch + 1
        words[_NEXT_BATCH] = first_unleased
        words[_NUM_COMMITTED] = committed
        words[_NUM_STARTED] = committed
        capacity = self._max_workers * RING_SIZE
        if len(untrained) > capacity:
            raise ValueError(f"{len(untrained)} batches were released, and there is room for {capacity}")
        for position, batch_index in enumerate(untrained):
            words[_HEADER_WORDS + position] = batch_index << 2
        words[_NUM_RELEASED] = len(untrained)

    def start_epoch(self, epoch: int, worker: int, active_workers: Sequence[int]) -> None:
        """Called when ``worker`` begins an epoch. If no other worker has begun the epoch yet, makes its batches
        available, and keeps one batch for each worker in ``active_workers``."""
        words = self._words
        start = self._worker_offset(worker)
        if words[_EPOCH] != epoch + 1:
            words[_EPOCH] = epoch + 1
            words[_NUM_STARTED] = 0
            words[_NEXT_BATCH] = len(active_workers)
            words[_NUM_COMMITTED] = 0
            words[_NUM_RELEASED] = 0
            for batch_index, rank in enumerate(active_workers):
                words[self._worker_offset(rank) + _GUARANTEED_BATCH] = batch_index + 1
        words[start + _FIRST_UNCOMMITTED] = words[start + _RING_END]
        words[start + _FIRST_UNSTARTED] = words[start + _RING_END]

    def acquire(self, worker: int, total: int | None, min_index: int = 0) -> int | None:
        """Reserves the next free batch for ``worker`` and returns its index; None if no batch is left.

        ``total``: the number of batches in the epoch, or None. ``min_index``: the lowest index that the worker can
        still read, since a stream cannot go back.
        """
        words = self._words
        start = self._worker_offset(worker)
        guaranteed = words[start + _GUARANTEED_BATCH] - 1
        words[start + _GUARANTEED_BATCH] = 0
        if guaranteed >= min_index and (total is None or guaranteed < total):
            lease = guaranteed << 2 | _UNSTEALABLE  # no other worker may take this batch, so that each worker gets one
        elif (released := self._acquire_released(min_index, total)) is not None:
            lease = released
        elif total is None or words[_NEXT_BATCH] < total:
            lease = words[_NEXT_BATCH] << 2
            words[_NEXT_BATCH] += 1
        else:
            stolen = self._steal_batch(worker)
            if stolen is None:
                return None
            lease = stolen << 2 | _UNSTEALABLE
        self._append_lease(worker, lease)
        return lease >> 2

    def reserve_unstealable_batch(self, worker: int, total: int | None) -> tuple[bool, int | None]:
        """Makes sure that the worker has one unread batch that no other worker can steal. Reserves a new batch if
        needed, but only if ``total`` is known. Returns (success, index of the new batch or None).
        """
        words = self._words
        start = self._worker_offset(worker)
        acquired = None
        for position in range(words[start + _FIRST_UNSTARTED], words[start + _RING_END]):
            if not words[start + 4 + position % RING_SIZE] & _STOLEN:
                break
        else:
            acquired = self.acquire(worker, total) if total is not None else None
            if acquired is None:
                return False, None
            position = words[start + _RING_END] - 1
        words[start + 4 + position % RING_SIZE] |= _UNSTEALABLE
        return True, acquired

    def _acquire_released(self, min_index: int, total: int | None) -> int | None:
        """Takes the first batch with index >= ``min_index`` that a worker has released. Returns its reservation (index
        << 2 | flags), or None.
        """
        words = self._words
        while True:
            positions = range(_HEADER_WORDS, _HEADER_WORDS + words[_NUM_RELEASED])
            lowest = min(
                ((words[position], position) for position in positions if words[position] >> 2 >= min_index),
                default=None,
            )
            if lowest is None:
                return None
            words[_NUM_RELEASED] -= 1
            words[lowest[1]] = words[_HEADER_WORDS + words[_NUM_RELEASED]]
            if total is None or lowest[0] >> 2 < total:  # discards batches past the end of the epoch
                return lowest[0]

    def start_lease(self, worker: int) -> bool:
        """Marks the worker's oldest reserved, unread batch as read. Returns False if another worker has stolen it."""
        words = self._words
        start = self._worker_offset(worker)
        position = words[start + _FIRST_UNSTARTED]
        words[start + _FIRST_UNSTARTED] = position + 1
        is_held = not words[start + 4 + position % RING_SIZE] & _STOLEN
        words[_NUM_STARTED] += is_held
        return is_held

    def skip_last_started(self, worker: int) -> None:
        """Leaves the worker's current batch out of the epoch: it neither counts as trained on, nor is it released."""
        words = self._words
        start = self._worker_offset(worker)
        position = words[start + _FIRST_UNSTARTED] - 1
        if position >= words[start + _FIRST_UNCOMMITTED] and not words[start + 4 + position % RING_SIZE] & _STOLEN:
            words[start + 4 + position % RING_SIZE] |= _STOLEN
            words[_NUM_STARTED] -= 1

    def cancel_last_lease(self, worker: int) -> None:
        self._words[self._worker_offset(worker) + _RING_END] -= 1

    def num_batches_started(self, worker: int) -> int:
        """Returns how many batches the script of ``worker`` has read, summed over all epochs."""
        return self._words[self._worker_offset(worker) + _FIRST_UNSTARTED]

    def num_batches_trained(self, worker: int) -> int:
        """Returns how many of the worker's started batches (``num_batches_started``) were trained on."""
        return self._words[self._worker_offset(worker) + _FIRST_UNCOMMITTED]

    def commit(self, worker: int, num_batches: int | None = None) -> None:
        """Records that ``worker`` has trained on its first ``num_batches`` batches, or on all batches that it has read
        if ``num_batches`` is None."""
        words = self._words
        start = self._worker_offset(worker)
        first = words[start + _FIRST_UNCOMMITTED]
        stop = words[start + _FIRST_UNSTARTED]
        stop = stop if num_batches is None else min(stop, max(num_batches, first))
        words[_NUM_COMMITTED] += sum(1 for _ in self._unstolen_leases(worker, first, stop))
        words[start + _FIRST_UNCOMMITTED] = stop

    def release(self, worker: int, *, include_started: bool) -> None:
        """Releases the worker's unread batches for others to reserve; if ``include_started``, also those read but not
        trained on.
        """
        words = self._words
        start = self._worker_offset(worker)
        first = words[start + _FIRST_UNCOMMITTED] if include_started else words[start + _FIRST_UNSTARTED]
        num_started = sum(1 for _ in self._unstolen_leases(worker, first, words[start + _FIRST_UNSTARTED]))
        # Clamp the count at 0, since the released batches may have been counted in the previous epoch.
        words[_NUM_STARTED] = max(words[_NUM_STARTED] - num_started, 0)
        guaranteed, words[start + _GUARANTEED_BATCH] = words[start + _GUARANTEED_BATCH], 0
        for lease in (
            *self._unstolen_leases(worker, first, words[start + _RING_END]),
            *([guaranteed - 1 << 2] if guaranteed else ()),
        ):
            assert words[_NUM_RELEASED] < self._max_workers * RING_SIZE, "too many batches were released"
            words[_HEADER_WORDS + words[_NUM_RELEASED]] = lease
            words[_NUM_RELEASED] += 1
        words[start + _RING_END] = first
        words[start + _FIRST_UNSTARTED] = min(words[start + _FIRST_UNSTARTED], first)

    def _steal_batch(self, worker: int) -> int | None:
        words = self._words
        for other in range(self._max_workers):
            start = self._worker_offset(other)
            for position in range(words[start + _RING_END] - 1, words[start + _FIRST_UNSTARTED] - 1, -1):
                lease = words[start + 4 + position % RING_SIZE]
                if other != worker and not lease & (_STOLEN | _UNSTEALABLE):
                    words[start + 4 + position % RING_SIZE] = lease | _STOLEN
                    return lease >> 2
        return None

    def _append_lease(self, worker: int, lease: int) -> None:
        words = self._words
        start = self._worker_offset(worker)
        position = words[start + _RING_END]
        if position - words[start + _FIRST_UNCOMMITTED] >= RING_SIZE:
            assert words[start + _FIRST_UNCOMMITTED] < words[start + _FIRST_UNSTARTED], (
                "more batches were prefetched than the ring buffer holds"
            )
            self.commit(worker, words[start + _FIRST_UNCOMMITTED] + 1)
        words[start + 4 + position % RING_SIZE] = lease
        words[start + _RING_END] = position + 1

    def _unstolen_leases(self, worker: int, first: int, end: int) -> Iterator[int]:
        """Yields entries ``[first, end)`` of the worker's ring buffer of reserved batches. Skips each batch that
        another worker has stolen."""
        words = self._words
        start = self._worker_offset(worker)
        for position in range(first, end):
            lease = words[start + 4 + position % RING_SIZE]
            if not lease & _STOLEN:
                yield lease

    def _worker_offset(self, worker: int) -> int:
        return _HEADER_WORDS + self._max_workers * RING_SIZE + worker * _WORDS_PER_WORKER
