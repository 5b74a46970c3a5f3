"""Records which worker has reserved which batches of an epoch (``--assign lease``).

A worker *draws* (reserves) a batch when its loader asks for data, maybe ahead of time. The worker *begins* the batch
when the script gets it. The batch is *committed* when a gradient computed from it was applied. A faster worker draws
more batches, but one batch is set aside for each worker, so that no script finds an epoch empty. When no free batch is
left, a worker steals batches that others have drawn but not begun. Each batch is stolen at most once.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from paceline.protocol.update_log import Words

# Size of each worker's ring buffer of batches that are reserved but not yet trained on. On overflow, the oldest batch
# counts as trained on.
RING = 1024
_HEADER = 8
_EPOCH, _NEXT, _COMMITTED, _RETURNED = 0, 1, 2, 3
# Offsets in a worker's record in shared memory. The first three fields point into its ring buffer of reserved batches:
# the oldest not trained on, the oldest unread, and the end. _KEPT holds 1 + the index of a batch set aside for this
# worker, or 0. The ring buffer follows.
_FIRST, _BEGUN, _END, _KEPT = 0, 1, 2, 3
_WORKER = 4 + RING
_TAKEN, _FINAL = 1, 2  # bit flags of a reserved batch: _TAKEN if another worker stole it, _FINAL if none may


def words_needed(workers: int) -> int:
    return _HEADER + workers * RING + workers * _WORKER


class LeaseTable:
    """Tracks which worker has reserved which batches of one loader. ``words``: shared memory, initially zero. Hold the
    run's lock in all calls.
    """

    def __init__(self, words: Words, workers: int) -> None:
        self._words, self._workers = words, workers

    @property
    def committed(self) -> int:
        return self._words[_COMMITTED]

    @property
    def returned(self) -> int:
        """The number of batches that workers have reserved and then released, so that others can reserve them."""
        return self._words[_RETURNED]

    @property
    def is_new(self) -> bool:
        """True if no worker has begun an epoch over this loader."""
        return not self._words[_EPOCH]

    def left(self) -> tuple[int, int, list[int], int]:
        """Returns the epoch's progress: (epoch, first batch never reserved, earlier batches not yet trained on, number
        of batches trained on).
        """
        words = self._words
        back = {words[place] >> 2 for place in range(_HEADER, _HEADER + words[_RETURNED])}
        for worker in range(self._workers):
            start = self._start(worker)
            back |= {lease >> 2 for lease in self._leases(worker, words[start + _FIRST], words[start + _END])}
            back |= {words[start + _KEPT] - 1} if words[start + _KEPT] else set()
        return words[_EPOCH] - 1, words[_NEXT], sorted(back), words[_COMMITTED]

    def refill(self, epoch: int, first: int, before: Sequence[int], committed: int = 0) -> None:
        """Restores an unfinished epoch from the result of ``left()``. Any worker may reserve the remaining batches."""
        words = self._words
        words[_EPOCH], words[_NEXT], words[_COMMITTED] = epoch + 1, first, committed
        room = self._workers * RING
        if len(before) > room:
            raise ValueError(f"{len(before)} batches were given back, and there is room for {room}")
        for place, ordinal in enumerate(before):
            words[_HEADER + place] = ordinal << 2
        words[_RETURNED] = len(before)

    def open(self, epoch: int, worker: int, present: Sequence[int]) -> None:
        """Called when ``worker`` begins an epoch. If no other worker has begun the epoch yet, makes its batches
        available, and keeps one batch for each worker in ``present``."""
        words, start = self._words, self._start(worker)
        if words[_EPOCH] != epoch + 1:
            words[_EPOCH] = epoch + 1
            words[_NEXT], words[_COMMITTED], words[_RETURNED] = len(present), 0, 0
            for ordinal, one in enumerate(present):
                words[self._start(one) + _KEPT] = ordinal + 1
        words[start + _FIRST] = words[start + _BEGUN] = words[start + _END]

    def draw(self, worker: int, total: int | None, at_least: int = 0) -> int | None:
        """Reserves the next free batch for ``worker`` and returns its index; None if no batch is left.

        ``total``: the number of batches in the epoch, or None. ``at_least``: the lowest index that the worker can still
        read, since a stream cannot go back.
        """
        words, start = self._words, self._start(worker)
        kept, words[start + _KEPT] = words[start + _KEPT] - 1, 0
        if kept >= at_least and (total is None or kept < total):
            lease = kept << 2 | _FINAL  # no other worker may take this batch, so that each worker gets one
        elif (returned := self._take_returned(at_least, total)) is not None:
            lease = returned
        elif total is None or words[_NEXT] < total:
            lease = words[_NEXT] << 2
            words[_NEXT] += 1
        else:
            found = self._take_back(worker)
            if found is None:
                return None
            lease = found << 2 | _FINAL
        self._append(worker, lease)
        return lease >> 2

    def secure(self, worker: int, total: int | None) -> tuple[bool, int | None]:
        """Makes sure that the worker has one unread batch that no other worker can steal. Reserves a new batch if
        needed, but only if ``total`` is known. Returns (success, index of the new batch or None).
        """
        words, start = self._words, self._start(worker)
        drawn = None
        for place in range(words[start + _BEGUN], words[start + _END]):
            if not words[start + 4 + place % RING] & _TAKEN:
                break
        else:
            drawn = self.draw(worker, total) if total is not None else None
            if drawn is None:
                return False, None
            place = words[start + _END] - 1
        words[start + 4 + place % RING] |= _FINAL
        return True, drawn

    def _take_returned(self, at_least: int, total: int | None) -> int | None:
        """Takes the first batch with index >= ``at_least`` that a worker has given back. Returns its reservation (index
        << 2 | flags), or None.
        """
        words = self._words
        while True:
            places = range(_HEADER, _HEADER + words[_RETURNED])
            found = min(((words[place], place) for place in places if words[place] >> 2 >= at_least), default=None)
            if found is None:
                return None
            words[_RETURNED] -= 1
            words[found[1]] = words[_HEADER + words[_RETURNED]]
            if total is None or found[0] >> 2 < total:  # discards batches past the end of the epoch
                return found[0]

    def begin_lease(self, worker: int) -> bool:
        """Marks the worker's oldest reserved, unread batch as read. Returns False if another worker has stolen it."""
        words, start = self._words, self._start(worker)
        place = words[start + _BEGUN]
        words[start + _BEGUN] = place + 1
        return not words[start + 4 + place % RING] & _TAKEN

    def drop(self, worker: int) -> None:
        self._words[self._start(worker) + _END] -= 1

    def begun(self, worker: int) -> int:
        """Returns how many batches the script of ``worker`` has read, in all epochs."""
        return self._words[self._start(worker) + _BEGUN]

    def trained(self, worker: int) -> int:
        """Returns how many of the batches that ``begun`` counts were trained on."""
        return self._words[self._start(worker) + _FIRST]

    def commit(self, worker: int, place: int | None = None) -> None:
        """Records that ``worker`` has trained on its first ``place`` batches; None: on all that it has read."""
        words, start = self._words, self._start(worker)
        first, stop = words[start + _FIRST], words[start + _BEGUN]
        stop = stop if place is None else min(stop, max(place, first))
        words[_COMMITTED] += sum(1 for _ in self._leases(worker, first, stop))
        words[start + _FIRST] = stop

    def release(self, worker: int, *, begun: bool) -> None:
        """Releases the worker's unread batches for others to reserve; if ``begun``, also those read but not trained
        on.
        """
        words, start = self._words, self._start(worker)
        first = words[start + _FIRST] if begun else words[start + _BEGUN]
        kept, words[start + _KEPT] = words[start + _KEPT], 0
        for lease in (*self._leases(worker, first, words[start + _END]), *([kept - 1 << 2] if kept else ())):
            assert words[_RETURNED] < self._workers * RING, "more batches came back than there is room for"
            words[_HEADER + words[_RETURNED]] = lease
            words[_RETURNED] += 1
        words[start + _END] = first
        words[start + _BEGUN] = min(words[start + _BEGUN], first)

    def _take_back(self, worker: int) -> int | None:
        words = self._words
        for other in range(self._workers):
            start = self._start(other)
            for place in range(words[start + _END] - 1, words[start + _BEGUN] - 1, -1):
                lease = words[start + 4 + place % RING]
                if other != worker and not lease & (_TAKEN | _FINAL):
                    words[start + 4 + place % RING] = lease | _TAKEN
                    return lease >> 2
        return None

    def _append(self, worker: int, lease: int) -> None:
        words, start = self._words, self._start(worker)
        place = words[start + _END]
        if place - words[start + _FIRST] >= RING:
            assert words[start + _FIRST] < words[start + _BEGUN], "more batches drawn ahead than the ring has room for"
            self.commit(worker, words[start + _FIRST] + 1)
        words[start + 4 + place % RING] = lease
        words[start + _END] = place + 1

    def _leases(self, worker: int, first: int, end: int) -> Iterator[int]:
        """Yields entries ``[first, end)`` of the worker's ring buffer of reserved batches. Skips each batch that
        another worker has stolen."""
        words, start = self._words, self._start(worker)
        for place in range(first, end):
            lease = words[start + 4 + place % RING]
            if not lease & _TAKEN:
                yield lease

    def _start(self, worker: int) -> int:
        return _HEADER + self._workers * RING + worker * _WORKER
