"""Finds the samples of an epoch that were not trained on, to divide them among the workers again.

That is needed if a run is resumed with another number of workers or another batch size, or if a worker is lost during
the epoch. Each time, a ``TrainedBatches`` records the progress so far.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

import msgspec
import numpy as np

from paceline.core.data.assign import cut, owners
from paceline.core.data.load_balancing import Cuts, move_all_bounds

T = TypeVar("T")


class TrainedBatches(msgspec.Struct, frozen=True):
    """Records the progress of an epoch before it was resharded: worker ``w`` trained on its first ``done[w]`` batches.

    With ``--assign lease``, all batches below index ``first`` were trained on, except those in ``before``.

    ``sharding``: the number of earlier reshardings. ``size``: the batch size at that time, 0 if unknown.
    ``is_shared_alike``: the resumed run shards in the same way, so this record matters only if the batch size changes.
    ``cuts``: the batch sizes chosen by ``--balance``. ``is_uncut``: the last step's samples were not split among all
    workers. ``has_old_order``: the epoch was shuffled by version 0.1.0.
    """

    epoch: int
    workers: int
    assign: str
    seed: int
    done: tuple[int, ...] = ()
    first: int = 0
    before: tuple[int, ...] = ()
    sharding: int = msgspec.field(default=0, name="deal")
    size: int = 0
    is_shared_alike: bool = False
    cuts: Cuts = ()
    is_uncut: bool = False
    has_old_order: bool = False

    @property
    def sharing(self) -> int:
        """The number of workers that shared the epoch's last samples, if these were too few for a full step."""
        return 1 if self.is_uncut else self.workers

    def has_other_size(self, size: int) -> bool:
        return size not in (0, self.size) and self.size != 0

    def batches_left(self, batches: Iterable[T], total: int | None, size: int = 0) -> Iterator[T]:
        """Yields the batches that were not trained on. ``total``: the number of batches in the epoch, None if unknown.

        If the batch size has changed to ``size``, a new batch counts as trained on if the sample in its middle was.
        """
        is_trained = self._by_ordinal(total)
        if self.has_other_size(size):
            is_trained = _resized(is_trained, self.size, size)
        for ordinal, batch in enumerate(batches):
            if not is_trained(ordinal):
                yield batch

    def samples_left(self, order: np.ndarray, size: int, total: int, *, drop_last: bool = False) -> np.ndarray:
        """Returns the samples that were not trained on. ``order``: the epoch's sample indices, int64[n], cut into
        batches of ``size``. ``total``: the number of samples in the data set.
        """
        size = self.size or size
        trained = np.zeros(len(order), dtype=bool)
        if self.assign in ("round_robin", "lease"):
            bounds = cut(len(order), size, self.sharing, drop_last)
            move_all_bounds(bounds, self.cuts)
            trained[bounds[-1] :] = True  # ``drop_last`` drops these samples
            for ordinal in filter(self._by_ordinal(len(bounds) - 1), range(len(bounds) - 1)):
                trained[bounds[ordinal] : bounds[ordinal + 1]] = True
        else:
            owner = owners(self.assign, order, total, self.workers, self.seed, self.epoch, self.sharding)
            for worker, done in enumerate(self.done):
                trained[np.flatnonzero(owner == worker)[: done * size]] = True
        return order[~trained]

    def _by_ordinal(self, total: int | None) -> Callable[[int], bool]:
        """Returns a function that tells whether a batch was trained on. It must be called for each batch index in
        order.
        """
        if self.assign == "lease":
            before = set(self.before)
            return lambda ordinal: ordinal < self.first and ordinal not in before
        left = list(self.done)

        def is_trained(ordinal: int) -> bool:
            number = np.array([ordinal])
            owner = int(owners(self.assign, number, total, self.workers, self.seed, self.epoch, self.sharding)[0])
            left[owner] -= 1
            return left[owner] >= 0

        return is_trained


def _resized(is_trained: Callable[[int], bool], before: int, now: int) -> Callable[[int], bool]:
    """Converts ``is_trained`` from batches of ``before`` samples to batches of ``now`` samples."""
    seen = -1
    answer = False

    def is_new_trained(ordinal: int) -> bool:
        nonlocal seen, answer
        while seen < (ordinal * now + now // 2) // before:
            seen += 1
            answer = is_trained(seen)
        return answer

    return is_new_trained
