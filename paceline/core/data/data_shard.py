"""Computes which batches of an epoch are this worker's, unless workers reserve batches (``--assign lease``)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import numpy as np

from paceline.config import Job
from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.load_balancing import BatchSizeChanges, BatchSizesFn
from paceline.core.data.sample_assignment import epoch_seed, owner_ranks
from paceline.protocol.sharding import ShardAssignment


class BalancedBatchSizes(Protocol):
    """Provides the per-worker batch sizes that ``--balance`` chooses."""

    def make_batch_sizes_fn(self, loader_id: int, epoch: int, sharding_id: int) -> BatchSizesFn | None:
        """Returns a function from a global batch's index to each worker's batch size, for an epoch that begins now;
        None if the sizes stay equal. ``sharding_id``: how many times the epoch has been resharded.
        """

    def batch_size_changes(self, loader_id: int, epoch: int, sharding_id: int) -> BatchSizeChanges:
        """Returns an epoch's changes of batch sizes, as (index of the first global batch, each worker's size)."""


@dataclass(frozen=True)
class DataShard:
    """This worker's shard of an epoch: number ``rank`` of ``num_workers`` shards."""

    rank: int
    num_workers: int
    assign_mode: str
    seed: int
    trained_before_resume: tuple[
        tuple[TrainedBatches, ...], ...
    ] = ()  # for each loader: batches trained on before the run was resumed
    # For each resharding of this epoch, a tuple with the number of batches that each worker had trained on by then.
    trained_before_reshard: tuple[tuple[int, ...], ...] = ()
    # per-worker batch sizes; only with ``--balance``.
    balanced_batch_sizes: BalancedBatchSizes | None = field(default=None, compare=False)
    split_batches: bool = False  # True if the workers divide the script's batches
    # With ``--split-batches``, the loader's batch size: workers take turns with batches that are too small to divide.
    batch_size: int = 0
    # False if a step need not average over all workers (``--pace`` quorum, bounded, async).
    averages_all_workers: bool = True
    batches_per_step: int = 0  # the value of ``--batches-per-step``; 0 if it is not set
    claims_shards: bool = False  # True if faster workers take more shards of a stream (``--assign lease``)
    # The (loader, epoch) pairs that paceline 0.1.0 began. That version shuffled all loaders with the same seed.
    legacy_shuffle_epochs: frozenset[tuple[int, int]] = frozenset()
    # With ``--assign lease``: how many of the run's initial workers share an epoch's last samples.
    num_last_leases: int = 1
    # (loader, epoch, that number) for the epochs that began before the run was resumed.
    resumed_last_leases: tuple[tuple[int, int, int], ...] = ()

    @staticmethod
    def for_worker(job: Job, rank: int, trained: tuple[tuple[TrainedBatches, ...], ...]) -> DataShard:
        """Returns the shard of worker ``rank``. With ``--data own``, that is all of the worker's data."""
        rank_and_size = (0, 1) if job.data == "own" else (rank, job.workers)
        assert job.assign is not None
        legacy_epochs = frozenset(
            (loader_id, record.epoch)
            for loader_id, records in enumerate(trained)
            for record in records
            if record.has_legacy_shuffle
        )
        assign = "round_robin" if job.assign == "lease" else job.assign
        averages = job.pace.waits_for_all(job.workers)
        data_shard = DataShard(
            *rank_and_size,
            assign,
            job.seed,
            trained,
            split_batches=job.split_batches,
            averages_all_workers=averages,
            claims_shards=job.assign == "lease",
            legacy_shuffle_epochs=legacy_epochs,
            num_last_leases=job.workers if averages else 1,
            resumed_last_leases=tuple(
                (loader_id, record.epoch, record.num_workers_sharing_last_step)
                for loader_id, records in enumerate(trained)
                for record in records
                if record.assign_mode == "lease" and record.has_same_sharding
            ),
        )
        return replace(data_shard, batches_per_step=job.batches_per_step or 0)

    def with_assignment(self, assignment: ShardAssignment | None) -> DataShard:
        return (
            self
            if assignment is None
            else replace(
                self,
                rank=assignment.shard_index,
                num_workers=assignment.num_shards,
                trained_before_reshard=assignment.batches_done_in_past_shardings,
            )
        )

    @property
    def num_workers_sharing_last_step(self) -> int:
        """The number of workers that share an epoch's last samples, if these are too few for a full step."""
        return self.num_workers if self.averages_all_workers else 1

    def count_last_leases(self, loader_id: int, epoch: int) -> int:
        """Returns ``num_workers_sharing_last_step`` for an epoch with leases. A lease is only a batch's number, so the
        batches must stay the same when workers join or leave, and when the run is resumed."""
        resumed = (count for *key, count in self.resumed_last_leases if key == [loader_id, epoch])
        return next(resumed, self.num_last_leases)

    @property
    def unsharded(self) -> DataShard:
        """One shard with all batches of the epoch, except those that were trained on before the run was resumed."""
        return replace(self, rank=0, num_workers=1, assign_mode="round_robin", trained_before_reshard=())

    @property
    def batches_per_step_shard(self) -> DataShard:
        """The shard that rank 0 would get with V workers, where V is ``--batches-per-step``."""
        return replace(self.unsharded, num_workers=self.batches_per_step)

    def adjust_resume_to_batch_size(self, loader_id: int, batch_size: int) -> DataShard:
        """Returns this shard, adjusted to the loader's ``batch_size`` (0 if unknown). In a resumed run, each worker
        skips the batches that it has trained on; if the batch size has changed, the rest of the epoch is resharded.
        """
        if loader_id >= len(self.trained_before_resume):
            return self
        records = tuple(
            record
            for record in self.trained_before_resume[loader_id]
            if not record.has_same_sharding or record.batch_size_differs(batch_size)
        )
        return replace(
            self,
            trained_before_resume=(
                *self.trained_before_resume[:loader_id],
                records,
                *self.trained_before_resume[loader_id + 1 :],
            ),
        )

    def trained_at_old_batch_size(self, loader_id: int) -> TrainedBatches | None:
        """Returns which batches were trained on before the run was resumed with another batch size, else None."""
        records = self.trained_before_resume[loader_id] if loader_id < len(self.trained_before_resume) else ()
        return records[-1] if records and records[-1].has_same_sharding else None

    def trained_batch_records(self, loader_id: int, epoch: int) -> tuple[TrainedBatches, ...]:
        """Returns which batches of this epoch were already trained on: one record for each time it was resharded."""
        records = (
            [record for record in self.trained_before_resume[loader_id] if record.epoch == epoch]
            if loader_id < len(self.trained_before_resume)
            else []
        )
        for reshard_index, trained_counts in enumerate(self.trained_before_reshard):
            counts = (
                trained_counts
                if reshard_index
                else trained_counts_since_resume(self.trained_at_old_batch_size(loader_id), epoch, trained_counts)
            )
            split_sizes = (
                self.balanced_batch_sizes.batch_size_changes(loader_id, epoch, reshard_index)
                if self.balanced_batch_sizes is not None
                else ()
            )
            records.append(
                TrainedBatches(
                    epoch,
                    len(trained_counts),
                    self.assign_mode,
                    self.seed,
                    counts,
                    sharding_id=len(records),
                    split_sizes=split_sizes,
                    is_last_step_unsplit=not self.averages_all_workers,
                )
            )
        return tuple(records)

    def shuffle_seed(self, loader_id: int, epoch: int, first_loader_id: int = 0) -> int:
        """Returns the seed with which all workers shuffle a loader in this epoch.

        It differs between loaders, since a script may read two side by side, or make a new one for each epoch. Epochs
        begun by version 0.1.0 keep one seed for all loaders. ``first_loader_id``: the index of the first loader with
        the same RNG.
        """
        stream = 0 if (loader_id, epoch) in self.legacy_shuffle_epochs else loader_id - first_loader_id
        return epoch_seed(epoch_seed(self.seed, stream) if stream else self.seed, epoch)

    def num_reshards(self, loader_id: int, epoch: int) -> int:
        """Returns how many times this epoch has been resharded among the workers."""
        return len(self.trained_batch_records(loader_id, epoch))

    def ownership_mask(self, indices: np.ndarray, total: int | None, epoch: int, sharding_id: int = 0) -> np.ndarray:
        """Returns a mask of the sample or batch indices in ``indices`` that belong to this worker
        (``owner_ranks``).
        """
        return np.asarray(
            owner_ranks(self.assign_mode, indices, total, self.num_workers, self.seed, epoch, sharding_id) == self.rank
        )

    def owns_batch(self, batch_index: int, total: int | None, epoch: int, sharding_id: int = 0) -> bool:
        if self.assign_mode == "round_robin":  # fast path: the numpy version takes 15 microseconds
            return batch_index % self.num_workers == self.rank
        return bool(self.ownership_mask(np.array([batch_index]), total, epoch, sharding_id)[0])

    @property
    def has_unsplittable_batches(self) -> bool:
        return 0 < self.batch_size < self.num_workers

    @property
    def divides_batches(self) -> bool:
        return self.split_batches and not self.has_unsplittable_batches

    @property
    def num_slices(self) -> int:
        return self.num_workers if self.divides_batches else 1

    def slices_per_stream_batch(self, loader_id: int, epoch: int) -> int:
        """Returns ``num_slices`` at the epoch's start. A stream keeps its slices when a worker leaves."""
        trained = self.trained_batch_records(loader_id, epoch) if self.split_batches else ()
        return replace(self, num_workers=trained[0].num_workers).num_slices if trained else self.num_slices

    def nominal_length(self, num_batches: int, epoch: int) -> int:
        """Returns how many of the ``num_batches`` belong to this worker. With ``round_robin``, returns the largest
        number that any worker has."""
        return (
            -(-num_batches // self.num_workers)
            if self.assign_mode == "round_robin"
            else self.exact_length(num_batches, epoch)
        )

    def exact_length(self, num_batches: int, epoch: int) -> int:
        """Returns exactly how many of an epoch's ``num_batches`` this worker has, assuming that none was trained on
        before."""
        if self.assign_mode == "round_robin":  # fast path that avoids building an array of all batch indices
            return len(range(self.rank, num_batches, self.num_workers)) if self.rank >= 0 else 0
        return int(self.ownership_mask(np.arange(num_batches), num_batches, epoch).sum())

    def remaining_batches(
        self, loader_id: int, epoch: int, batches: Iterable[Any], total: int | None, batch_size: int = 0
    ) -> Iterable[Any]:
        """Returns the epoch's batches that were not trained on. ``total``: the length of ``batches``, if known."""
        for trained in self.trained_batch_records(loader_id, epoch):
            batches = trained.remaining_batches(batches, total, batch_size)
        return batches


def trained_counts_since_resume(
    at_resume: TrainedBatches | None, epoch: int, trained_counts: tuple[int, ...]
) -> tuple[int, ...]:
    """Converts each worker's number of trained batches in this epoch (``trained_counts``) to its number since the run
    was resumed."""
    if at_resume is None or at_resume.epoch != epoch or not at_resume.batches_per_worker:
        return trained_counts
    return tuple(max(count - old, 0) for count, old in zip(trained_counts, at_resume.batches_per_worker, strict=True))
