"""Reserves a loader's batches for a worker, so that no other worker takes them (``--assign lease``)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from paceline.core.data.lease_table import RING, LeaseTable, words_needed
from paceline.core.memory.lock import Lock
from paceline.errors import ConfigError
from paceline.system.segment import Memory


def size_bytes(workers: int) -> int:
    return words_needed(workers) * 8


class Leases:
    """Reserves batches of one loader for this worker.

    ``tell``: called under the run's lock with the number of batches that workers have given back unused.
    """

    def __init__(
        self, memory: Memory, segment: int, lock: Lock, rank: int, workers: int, tell: Callable[[int], None]
    ) -> None:
        assert lock.journal is not None
        lock.journal.map(segment, memoryview(memory).cast("Q"))
        self._segment = segment
        self.lease_table = LeaseTable(lock.journal.watch(segment, 0, words_needed(workers)), workers)
        self._memory, self._lock, self._rank, self._workers, self._tell = memory, lock, rank, workers, tell
        self._begun = 0  # how many batches the script has read in this epoch
        self._total: int | None = None  # number of batches in the epoch; None if unknown
        self._secured: int | None = None  # number of the batch that the next ``draw`` returns, if already reserved
        self._is_exhausted = False  # True if no batch was left when this worker last asked for one

    def for_worker(self, rank: int) -> Leases:
        """Returns the reservations of worker ``rank``. Worker 0 needs them if it reads the data for all workers."""
        return Leases(self._memory, self._segment, self._lock, rank, self._workers, self._tell)

    @contextmanager
    def _changing(self) -> Iterator[LeaseTable]:
        with self._lock:
            yield self.lease_table
            self._tell(self.lease_table.returned)

    def open(self, epoch: int, gone: Sequence[int] | memoryview[int]) -> None:
        """Begins an epoch, and reserves a first batch for each worker. Skips ranks for which ``gone`` is nonzero."""
        with self._changing() as lease_table:
            lease_table.open(epoch, self._rank, [worker for worker in range(len(gone)) if not gone[worker]])
        self._begun, self._secured, self._total, self._is_exhausted = 0, None, None, False

    def draw(self, total: int | None, at_least: int = 0) -> int | None:
        self._total = total
        drawn, self._secured = self._secured, None
        if drawn is None:
            with self._changing() as lease_table:
                drawn = lease_table.draw(self._rank, total, at_least)
        self._is_exhausted = drawn is None
        return drawn

    def draw_ahead(self) -> None:
        """Does nothing: a worker on this host reserves batches without delay, so it need not prefetch a reservation."""

    def begin_lease(self) -> bool:
        with self._lock:
            mine = self.lease_table.begin_lease(self._rank)
        self._begun += mine
        return mine

    def has_more(self) -> bool | None:
        if self._total is None:
            return None
        with self._changing() as lease_table:
            # Reserve no batch once ``draw`` has returned None, even if another worker has returned a batch since.
            has_more, drawn = lease_table.secure(self._rank, None if self._is_exhausted else self._total)
        self._secured = drawn if drawn is not None else self._secured
        return has_more

    def drop(self) -> None:
        with self._lock:
            self.lease_table.drop(self._rank)

    def commit(self) -> None:
        """Counts all batches that the script has read as trained on."""
        with self._lock:
            self.lease_table.commit(self._rank)

    @property
    def place(self) -> int:
        """How many batches of this loader the script has read, in all epochs."""
        return self.lease_table.begun(self._rank)

    @property
    def is_new(self) -> bool:
        """True if no worker has ever begun an epoch over this loader."""
        with self._lock:
            return self.lease_table.is_new

    def refill(self, epoch: int, first: int, before: Sequence[int], committed: int = 0) -> None:
        """Restores the list of untrained batches of a checkpoint's unfinished epoch, unless another worker has done so.
        The arguments are what ``LeaseTable.left`` returned when the checkpoint was saved.
        """
        with self._changing() as lease_table:
            if epoch >= 0 and lease_table.is_new:
                lease_table.refill(epoch, first, before, committed)

    def release_leases(self, *, trained: bool, is_over: bool = False) -> None:
        """Ends this worker's epoch, and lets other workers take its unread batches.

        Also gives back batches that were read but not trained on, if ``trained`` is False or training has ended
        (``is_over``). Raises ConfigError if there are more such batches than can be tracked (``RING``).
        """
        if not trained and self._begun > RING:
            raise ConfigError(
                f"the script read {self._begun} batches of a wrapped data loader without an optimizer step; at most "
                f"{RING} are possible with --assign lease",
                why="other workers cannot read this worker's batches, so the worker must return each batch that it "
                "does not train on",
                fix="call model.eval() or use torch.no_grad() if this is an evaluation; or --assign round_robin",
            )
        with self._lock:
            self.give_back(self._rank, begun=not trained or is_over)
            if trained:
                self.lease_table.commit(self._rank)

    def give_back(self, worker: int, *, begun: bool) -> None:
        """Returns a worker's reserved batches, so that other workers can take them; with ``begun``, also batches that
        were read but not trained on. Call it under the run's lock."""
        self.lease_table.release(worker, begun=begun)
        self._tell(self.lease_table.returned)
