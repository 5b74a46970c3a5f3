"""Computes which batches of an epoch are this worker's, unless workers reserve batches (``--assign lease``)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import numpy as np

from paceline.config import Job
from paceline.core.data.assign import epoch_seed, owners
from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.load_balancing import Cuts, SizesOf
from paceline.protocol.sharding import ShardAssignment


class BatchSizes(Protocol):
    """Provides the per-worker batch sizes that ``--balance`` chooses."""

    def window_sizes(self, loader: int, epoch: int, sharding: int) -> SizesOf | None:
        """Returns a function from a global batch's index to each worker's batch size, for an epoch that begins now;
        None if the sizes stay equal. ``sharding``: how many times the epoch has been resharded.
        """

    def cuts(self, loader: int, epoch: int, sharding: int) -> Cuts:
        """Returns an epoch's changes of batch sizes, as (index of the first global batch, each worker's size)."""


@dataclass(frozen=True)
class DataShard:
    """This worker's shard of an epoch: number ``rank`` of ``workers`` shards."""

    rank: int
    workers: int
    assign: str
    seed: int
    trained: tuple[
        tuple[TrainedBatches, ...], ...
    ] = ()  # for each loader: batches trained on before the run was resumed
    # Batches that each worker had trained on, one tuple for each time that this epoch was resharded.
    before: tuple[tuple[int, ...], ...] = ()
    sizes: BatchSizes | None = field(default=None, compare=False)  # per-worker batch sizes; only with ``--balance``
    splits: bool = False  # True with ``--split-batches``
    averages: bool = True  # False if a step need not average over all workers (``--pace`` quorum, bounded, async)
    per_step: int = 0  # the value of ``--batches-per-step``; 0 if it is not set
    # The (loader, epoch) pairs begun by paceline 0.1.0, which shuffled all loaders with the same seed.
    old_orders: frozenset[tuple[int, int]] = frozenset()

    @staticmethod
    def of_worker(job: Job, rank: int, trained: tuple[tuple[TrainedBatches, ...], ...]) -> DataShard:
        """Returns the shard of worker ``rank``. With ``--data own``, that is all of the worker's data."""
        place = (0, 1) if job.data == "own" else (rank, job.workers)
        assert job.assign is not None
        old = frozenset(
            (loader, one.epoch) for loader, known in enumerate(trained) for one in known if one.has_old_order
        )
        assign = "round_robin" if job.assign == "lease" else job.assign
        averages = job.pace.waits_for_all(job.workers)
        part = DataShard(*place, assign, job.seed, trained, splits=job.split_batches, averages=averages, old_orders=old)
        return replace(part, per_step=job.batches_per_step or 0)

    def for_sharding(self, sharding: ShardAssignment | None) -> DataShard:
        return (
            self
            if sharding is None
            else replace(self, rank=sharding.rank, workers=sharding.workers, before=sharding.before)
        )

    @property
    def sharing(self) -> int:
        """The number of workers that share an epoch's last samples, if these are too few for a full step."""
        return self.workers if self.averages else 1

    @property
    def whole(self) -> DataShard:
        """All batches of the epoch as one shard, without those that were trained on before the run was resumed."""
        return replace(self, rank=0, workers=1, assign="round_robin", before=())

    @property
    def of_steps(self) -> DataShard:
        """The shard that rank 0 would get with V workers, where V is ``--batches-per-step``."""
        return replace(self.whole, workers=self.per_step)

    def cut_by(self, loader: int, size: int) -> DataShard:
        """Returns this shard, adjusted to the loader's batch size ``size`` (0 if unknown). In a resumed run, each
        worker skips the batches that it has trained on; if the batch size has changed, the rest of the epoch is
        resharded.
        """
        if loader >= len(self.trained):
            return self
        known = tuple(one for one in self.trained[loader] if not one.is_shared_alike or one.has_other_size(size))
        return replace(self, trained=(*self.trained[:loader], known, *self.trained[loader + 1 :]))

    def dealt_anew(self, loader: int) -> TrainedBatches | None:
        """Returns which batches were trained on before the run was resumed with another batch size, else None."""
        known = self.trained[loader] if loader < len(self.trained) else ()
        return known[-1] if known and known[-1].is_shared_alike else None

    def trained_in(self, loader: int, epoch: int) -> tuple[TrainedBatches, ...]:
        """Returns which batches of this epoch were already trained on: one record for each time it was resharded."""
        known = [one for one in self.trained[loader] if one.epoch == epoch] if loader < len(self.trained) else []
        for number, done in enumerate(self.before):
            counted = done if number else since_resume(self.dealt_anew(loader), epoch, done)
            cuts = self.sizes.cuts(loader, epoch, number) if self.sizes is not None else ()
            known.append(
                TrainedBatches(
                    epoch,
                    len(done),
                    self.assign,
                    self.seed,
                    counted,
                    sharding=len(known),
                    cuts=cuts,
                    is_uncut=not self.averages,
                )
            )
        return tuple(known)

    def order_seed(self, loader: int, epoch: int, first: int = 0) -> int:
        """Returns the seed with which all workers shuffle a loader in this epoch.

        It differs between loaders, since a script may read two side by side, or make a new one for each epoch. Epochs
        begun by version 0.1.0 keep one seed for all loaders. ``first``: the index of the first loader with the same
        RNG.
        """
        number = 0 if (loader, epoch) in self.old_orders else loader - first
        return epoch_seed(epoch_seed(self.seed, number) if number else self.seed, epoch)

    def deal(self, loader: int, epoch: int) -> int:
        """Returns how many times this epoch has been resharded among the workers."""
        return len(self.trained_in(loader, epoch))

    def mine(self, numbers: np.ndarray, total: int | None, epoch: int, sharding: int = 0) -> np.ndarray:
        """Returns a mask of the sample or batch indices in ``numbers`` that belong to this worker
        (``assign.owners``).
        """
        return np.asarray(owners(self.assign, numbers, total, self.workers, self.seed, epoch, sharding) == self.rank)

    def owns_batch(self, ordinal: int, total: int | None, epoch: int, sharding: int = 0) -> bool:
        if self.assign == "round_robin":  # fast path: the numpy version takes 15 microseconds
            return ordinal % self.workers == self.rank
        return bool(self.mine(np.array([ordinal]), total, epoch, sharding)[0])

    def pieces(self, loader: int, epoch: int) -> int:
        """Returns the number of slices per batch: 1 without ``--split-batches``, else one for each worker, including
        workers that have left during the epoch.
        """
        trained = self.trained_in(loader, epoch) if self.splits else ()
        return (trained[0].workers if trained else self.workers) if self.splits else 1

    def count(self, batches: int, epoch: int) -> int:
        """Returns how many of the ``batches`` this worker has; with ``round_robin``, the maximum over workers."""
        return -(-batches // self.workers) if self.assign == "round_robin" else self.dealt(batches, epoch)

    def dealt(self, batches: int, epoch: int) -> int:
        """Returns exactly how many of an epoch's ``batches`` this worker has, if none was trained on before."""
        if self.assign == "round_robin":  # needs no array of all batch numbers
            return len(range(self.rank, batches, self.workers)) if self.rank >= 0 else 0
        return int(self.mine(np.arange(batches), batches, epoch).sum())

    def rest(self, loader: int, epoch: int, batches: Iterable[Any], total: int | None, size: int = 0) -> Iterable[Any]:
        """Returns the epoch's batches that were not trained on. ``total``: the length of ``batches``, if known."""
        for trained in self.trained_in(loader, epoch):
            batches = trained.batches_left(batches, total, size)
        return batches


def since_resume(before: TrainedBatches | None, epoch: int, done: tuple[int, ...]) -> tuple[int, ...]:
    """Converts ``done``, each worker's trained batches in this epoch, to the counts since the run was resumed."""
    if before is None or before.epoch != epoch or not before.done:
        return done
    return tuple(max(count - old, 0) for count, old in zip(done, before.done, strict=True))
