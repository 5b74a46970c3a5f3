"""Finds the samples of an epoch that were not trained on, to divide them among the workers again.

That is needed if a run is resumed with another number of workers or another batch size, or if a worker is lost during
the epoch. Each time, a ``TrainedBatches`` records the progress so far.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import msgspec
import numpy as np

from paceline.core.data.load_balancing import BatchSizeChanges, apply_batch_size_changes
from paceline.core.data.sample_assignment import batch_bounds, owner_ranks


class TrainedBatches(msgspec.Struct, frozen=True):
    """Records the progress of an epoch before it was resharded: worker ``w`` trained on its first
    ``batches_per_worker[w]`` batches.

    With ``--assign lease``, all batches below index ``first_unleased`` were trained on, except those in
    ``untrained_leases``.

    ``sharding_id``: the number of earlier reshardings. ``batch_size``: the batch size at that time, 0 if unknown.
    ``has_same_sharding``: the resumed run shards in the same way, so this record matters only if the batch size
    changes. ``split_sizes``: the batch sizes chosen by ``--balance``. ``is_last_step_unsplit``: the last step's samples
    were not split among all workers. ``has_legacy_shuffle``: the epoch was shuffled by version 0.1.0.
    ``has_legacy_slices``: a version up to 0.8.0 has resharded divided batches, and has handed out whole slices.
    """

    epoch: int
    num_workers: int = msgspec.field(name="workers")
    assign_mode: str = msgspec.field(name="assign")
    seed: int
    batches_per_worker: tuple[int, ...] = msgspec.field(default=(), name="done")
    first_unleased: int = msgspec.field(default=0, name="first")
    untrained_leases: tuple[int, ...] = msgspec.field(default=(), name="before")
    sharding_id: int = msgspec.field(default=0, name="deal")
    batch_size: int = msgspec.field(default=0, name="size")
    has_same_sharding: bool = msgspec.field(default=False, name="is_shared_alike")
    split_sizes: BatchSizeChanges = msgspec.field(default=(), name="cuts")
    is_last_step_unsplit: bool = msgspec.field(default=False, name="is_uncut")
    has_legacy_shuffle: bool = msgspec.field(default=False, name="has_old_order")
    has_legacy_slices: bool = False

    @property
    def num_workers_sharing_last_step(self) -> int:
        """The number of workers that shared the epoch's last samples, if these were too few for a full step."""
        return 1 if self.is_last_step_unsplit else self.num_workers

    def batch_size_differs(self, batch_size: int) -> bool:
        return batch_size not in (0, self.batch_size) and self.batch_size != 0

    def remaining_batches[T](self, batches: Iterable[T], total: int | None, batch_size: int = 0) -> Iterator[T]:
        """Yields the batches that were not trained on. ``total``: the number of batches in the epoch, None if unknown.

        If the batch size has changed to ``batch_size``, a new batch counts as trained on if its middle sample was
        trained on.
        """
        is_trained = self._make_trained_predicate(total)
        if self.batch_size_differs(batch_size):
            is_trained = _rebatch_trained_predicate(is_trained, self.batch_size, batch_size)
        for batch_index, batch in enumerate(batches):
            if not is_trained(batch_index):
                yield batch

    def remaining_samples(
        self, order: np.ndarray, batch_size: int, total: int, *, drop_last: bool = False
    ) -> np.ndarray:
        """Returns the samples that were not trained on. ``order``: the epoch's sample indices, int64[n], cut into
        batches of ``batch_size``. ``total``: the number of samples in the data set. The result includes the samples
        that ``drop_last`` would have dropped, so an epoch drops less than one batch, however often it is cut anew.
        """
        batch_size = self.batch_size or batch_size
        trained = np.zeros(len(order), dtype=bool)
        if self.assign_mode in ("round_robin", "lease"):
            bounds = batch_bounds(len(order), batch_size, self.num_workers_sharing_last_step, drop_last)
            apply_batch_size_changes(bounds, self.split_sizes)
            for batch_index in filter(self._make_trained_predicate(len(bounds) - 1), range(len(bounds) - 1)):
                trained[bounds[batch_index] : bounds[batch_index + 1]] = True
        else:
            owner = owner_ranks(
                self.assign_mode, order, total, self.num_workers, self.seed, self.epoch, self.sharding_id
            )
            for worker, num_trained in enumerate(self.batches_per_worker):
                trained[np.flatnonzero(owner == worker)[: num_trained * batch_size]] = True
        return order[~trained]

    def _make_trained_predicate(self, total: int | None) -> Callable[[int], bool]:
        """Returns a function that tells whether a batch was trained on. It must be called for each batch index in
        order.
        """
        if self.assign_mode == "lease":
            untrained = set(self.untrained_leases)
            return lambda batch_index: batch_index < self.first_unleased and batch_index not in untrained
        remaining = list(self.batches_per_worker)

        def is_trained(batch_index: int) -> bool:
            indices = np.array([batch_index])
            owner = int(
                owner_ranks(
                    self.assign_mode, indices, total, self.num_workers, self.seed, self.epoch, self.sharding_id
                )[0]
            )
            remaining[owner] -= 1
            return remaining[owner] >= 0

        return is_trained


def _rebatch_trained_predicate(
    is_trained: Callable[[int], bool], old_size: int, new_size: int
) -> Callable[[int], bool]:
    """Converts ``is_trained`` from batches of ``old_size`` samples to batches of ``new_size`` samples."""
    old_index = -1
    was_trained = False

    def is_new_trained(batch_index: int) -> bool:
        nonlocal old_index, was_trained
        while old_index < (batch_index * new_size + new_size // 2) // old_size:
            old_index += 1
            was_trained = is_trained(old_index)
        return was_trained

    return is_new_trained
