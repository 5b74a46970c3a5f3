"""Plans an epoch: its global order of samples, the batches cut from that order, and this worker's batches.

Every worker computes the same order from the run's seed and the epoch. A sampler that the script wrote is read once an
epoch, with the same random seed on all workers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Any
from zlib import crc32

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler

from paceline.core.data.batch_sharder import shard_stream
from paceline.core.data.consumed_batches import TrainedBatches
from paceline.core.data.data_shard import DataShard
from paceline.core.data.fingerprint import summarize_sampler_attributes
from paceline.core.data.load_balancing import BatchSizesFn, apply_batch_size_changes, resplit_global_batch
from paceline.core.data.loader_iterator import LeaseSource
from paceline.core.data.sample_assignment import batch_bounds
from paceline.core.data.seeds import iter_with_isolated_rng, temporary_seed
from paceline.core.data.split_batches import regroup_untrained_samples, split_index_batches, subdivide_batch_bounds

# Number of items hashed to compare the workers' sample orders, if the order is a list. An index array is hashed whole.
_NUM_FINGERPRINT_ITEMS = 64
# Maximum number of sample indices to hold in a list; a longer sampler is read batch by batch.
_MAX_LISTED_INDICES = 1 << 22
# RNG -> index of the first loader that uses it. Entries (5 KB each) are never freed, since generators do not support
# weak references before torch 2.13.
_first_loader_by_generator: dict[torch.Generator, int] = {}


@dataclass(frozen=True)
class EpochOrder:
    """The order of an epoch's samples, which all workers share.

    ``items``: the sample indices as int64[n], or a list if the sampler yields anything else. They are cut into batches
    of ``batch_size``; if that is None, they are batches already. ``divided_bounds``: the bounds of the script's batches
    in ``items``, if the workers divide each of them.
    """

    items: Any
    batch_size: int | None = None
    drop_last: bool = False
    divided_bounds: NDArray[np.int64] | None = None

    def divided(self, batch_size: int = 0) -> EpochOrder:
        """Returns an order whose batches the workers divide. Cuts them anew if ``batch_size`` is another one."""
        size = self.batch_size and (batch_size or self.batch_size)
        if self.divided_bounds is not None and size == self.batch_size:
            return self
        if size is None:
            batches = [batch.tolist() if hasattr(batch, "tolist") else batch for batch in self.items]
            return EpochOrder([*chain.from_iterable(batches)], divided_bounds=np.cumsum([0, *map(len, batches)]))
        return EpochOrder(self.items, size, divided_bounds=batch_bounds(len(self.items), size, 1, self.drop_last))

    def to_batches(self, workers: int) -> Sequence[Any]:
        if self.divided_bounds is not None:
            return _LazyBatchList(self.items, subdivide_batch_bounds(self.divided_bounds, workers))
        if self.batch_size is None:
            return self.items  # type: ignore[no-any-return]
        return _LazyBatchList(self.items, batch_bounds(len(self.items), self.batch_size, workers, self.drop_last))

    def without_trained_slices(self, trained: TrainedBatches) -> EpochOrder:
        """Returns the divided order without the slices that were trained on."""
        if trained.has_legacy_slices:
            slices = self.divided().to_batches(1 if trained.sharding_id else trained.num_workers)
            return EpochOrder([*trained.remaining_batches(slices, len(slices))]).divided()
        order = self.divided(trained.batch_size)
        assert order.divided_bounds is not None
        slice_bounds = subdivide_batch_bounds(order.divided_bounds, trained.num_workers)
        apply_batch_size_changes(slice_bounds, trained.split_sizes)
        positions, bounds = regroup_untrained_samples(slice_bounds, trained.batches_per_worker)
        items = order.items[positions] if isinstance(order.items, np.ndarray) else [order.items[i] for i in positions]
        return replace(order, items=items, divided_bounds=bounds)

    def without_trained_samples(self, trained: TrainedBatches, total: int) -> EpochOrder:
        """Returns the order without samples that were trained on. ``total``: the number of samples in the data set."""
        if self.batch_size is not None and isinstance(self.items, np.ndarray):
            remaining = trained.remaining_samples(self.items, self.batch_size, total, drop_last=self.drop_last)
            return replace(self, items=remaining)
        old_order = self if self.batch_size is None else replace(self, batch_size=trained.batch_size or self.batch_size)
        batches = old_order.to_batches(trained.num_workers_sharing_last_step)
        untrained = list(trained.remaining_batches(batches, len(batches)))
        if self.batch_size is None:
            return replace(self, items=untrained)
        return replace(self, items=[*chain.from_iterable(untrained), *self.items[sum(map(len, batches)) :]])


class _LazyBatchList(Sequence[list[Any]]):
    def __init__(self, items: Any, bounds: NDArray[np.int64]) -> None:
        self._sample_indices = items
        self._batch_bounds = bounds
        # With ``--balance``: returns the per-worker sizes of a global batch.
        self.batch_sizes_fn: BatchSizesFn | None = None
        self.num_workers = 1

    def __len__(self) -> int:
        return len(self._batch_bounds) - 1

    def __getitem__(self, batch_index: Any) -> list[Any]:
        if self.batch_sizes_fn is not None:
            global_batch = batch_index // self.num_workers
            resplit_global_batch(self._batch_bounds, global_batch, self.batch_sizes_fn(global_batch))
        batch = self._sample_indices[self._batch_bounds[batch_index] : self._batch_bounds[batch_index + 1]]
        return batch.tolist() if isinstance(batch, np.ndarray) else batch  # type: ignore[no-any-return]


class ShardedSampler:
    """Replaces the sampler of a wrapped DataLoader, and yields the sample indices of each of this worker's batches.

    If ``batch_size`` is None, yields single indices. ``loader``: the script's loader. ``orders``: epoch -> what the
    script's sampler yielded. ``max_batches``: the number of batches in an epoch, for a sampler that never ends.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        data_shard: DataShard,
        orders: dict[int, Any] | None = None,
        loader_id: int = 0,
        max_batches: int | None = None,
    ) -> None:
        self._orders_by_epoch: dict[int, Any] = {} if orders is None else orders
        self._may_resample_order = orders is None
        # Data set size and sampler attributes when the sampler was last read.
        self._last_sampler_summary: list[object] = []
        self._loader = loader
        self._data_shard = data_shard
        self._loader_id = loader_id
        self._max_batches = max_batches
        # Match single-process behaviour: loaders that share a generator get different orders, and loaders with separate
        # but equally seeded generators get the same order.
        self._first_loader_sharing_rng = min(
            (_first_loader_by_generator.setdefault(generator, loader_id) for generator in _user_generators(loader)),
            default=0,
        )
        # Cache lengths and orders, since scripts may call ``len(loader)`` at every batch.
        self._length_and_order_cache: dict[str, tuple[object, Any]] = {}
        self.start_epoch(0, data_shard)
        self._is_sampler_too_long_to_list = False  # True if the script's sampler yields too many indices for a list

    def start_epoch(
        self,
        epoch: int,
        data_shard: DataShard,
        leases: LeaseSource | None = None,
        skip: int = 0,
        before_shuffle: Callable[[], None] = lambda: None,
        before_batch: Callable[[], None] = lambda: None,
    ) -> deque[int | None]:
        """Makes the next iteration yield the shard ``data_shard`` of ``epoch``, without its first ``skip`` batches.

        Returns a queue that receives the size of each yielded batch. ``before_shuffle`` is called before the order is
        drawn, and ``before_batch`` before each batch is read.
        """
        self._length_and_order_cache.clear()  # clears cached lengths and orders: the data set may have grown
        if (
            self._may_resample_order
            and not data_shard.trained_before_reshard
            and epoch in self._orders_by_epoch
            and self._last_sampler_summary != self._summarize_sampler_state()
        ):
            del self._orders_by_epoch[epoch]  # the script has changed the sampler since an evaluation cached this order
        counts = deque[int | None]()
        self._current_epoch_args = epoch, data_shard, leases, skip, before_shuffle, before_batch, counts
        self._sampler_override: Callable[[], Iterator[Any]] | None = None
        return counts

    def all_batch_indices(self, epoch: int, data_shard: DataShard) -> Sequence[Any] | None:
        """Returns the sample indices of all workers' batches in the epoch; None if the sampler is too long to list."""
        self.start_epoch(epoch, data_shard)
        order = self._remaining_order(epoch, data_shard)
        return None if order is None else order.to_batches(data_shard.num_workers_sharing_last_step)

    def override_sampler(self, sampler: Callable[[], Iterator[Any]]) -> None:
        """Makes the next iteration yield what ``sampler()`` yields."""
        self._sampler_override = sampler

    def __iter__(self) -> Iterator[Any]:
        return (self._sampler_override or self._iter_shard)()

    def _iter_shard(self) -> Iterator[Any]:
        epoch, data_shard, leases, skip, before_shuffle, before_batch, counts = self._current_epoch_args
        before_shuffle()
        order = self._remaining_order(epoch, data_shard) if data_shard.divides_batches else None
        sample: Any = None if order is None else _LazyBatchList(order.items, np.arange(2))[0]
        for batch in self._local_batches(epoch, data_shard, leases, skip):
            before_batch()
            if self._loader.batch_sampler is None:
                counts.append(None)
                yield batch
            elif len(batch) or sample is not None:
                counts.append(len(batch))
                sample = batch[:1] if len(batch) else sample
                # An empty batch is replaced by one dummy sample, whose gradient does not count, so that this worker
                # still takes part in the step.
                yield batch if len(batch) else sample

    def __len__(self) -> int:
        return self.nominal_length(*self._current_epoch_args[:2])

    @property
    def _original_sampler(self) -> Any:
        """The script's original sampler, to which attributes such as ``batch_size`` and ``set_epoch`` are forwarded."""
        return self._loader.sampler if self._loader.batch_sampler is None else self._loader.batch_sampler

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._original_sampler, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_"):
            super().__setattr__(name, value)
        else:
            setattr(self._original_sampler, name, value)

    def nominal_length(self, epoch: int, data_shard: DataShard) -> int:
        """Returns this worker's number of batches in an epoch. With ``round_robin``, returns the largest number that
        any worker has."""
        sampler: Any = self._loader.batch_sampler
        if data_shard.assign_mode == "round_robin":
            return data_shard.nominal_length(len(self._loader) * data_shard.num_slices, epoch)
        if not _is_default_sampler(sampler):
            return self.exact_length(epoch, data_shard)

        def count() -> int:
            return (
                len(
                    batch_bounds(
                        data_shard.nominal_length(self._dataset_length, epoch), sampler.batch_size, 1, sampler.drop_last
                    )
                )
                - 1
            )

        return int(self._cached("length", (epoch, data_shard), count))

    def exact_length(self, epoch: int, data_shard: DataShard) -> int:
        """Returns the exact number of batches in the shard ``data_shard`` of the epoch, including skipped ones."""
        order = self._remaining_order(epoch, data_shard)
        if order is None:
            return data_shard.exact_length(len(self._loader) * data_shard.num_slices, epoch)
        return int(
            self._cached(
                "dealt",
                (epoch, data_shard),
                lambda: len(self._batches_and_owned_positions(order, epoch, data_shard)[1]),
            )
        )

    def order_fingerprint(self) -> int:
        """Returns a hash of the current epoch's sample order, for checking that all workers agree on it. Returns 0 if
        the sampler is too long to list.
        """
        epoch, data_shard, *_ = self._current_epoch_args
        order = self._remaining_order(epoch, data_shard)
        if order is None:
            return 0
        items = (
            np.ascontiguousarray(order.items).data
            if isinstance(order.items, np.ndarray)
            else repr(order.items[:_NUM_FINGERPRINT_ITEMS]).encode()
        )
        return crc32(items, (order.batch_size or 0) if data_shard.assign_mode == "round_robin" else 0)

    def _local_batches(self, epoch: int, data_shard: DataShard, leases: LeaseSource | None, skip: int) -> Iterator[Any]:
        order = self._remaining_order(epoch, data_shard if leases is None else data_shard.unsharded)
        source = self._loader
        if order is None:
            all_sampled = iter_with_isolated_rng(
                lambda: iter(self._original_sampler), self._shuffle_seed(epoch), *_user_generators(source)
            )
            if data_shard.num_slices > 1:
                all_sampled = split_index_batches(all_sampled, data_shard.num_slices)
            return islice(shard_stream(all_sampled, data_shard, epoch, None, leases), skip, None)
        if leases is None:
            batches, batch_indices = self._batches_and_owned_positions(order, epoch, data_shard)
            if (
                data_shard.balanced_batch_sizes is not None
                and isinstance(batches, _LazyBatchList)
                and isinstance(order.items, np.ndarray)
            ):
                batches.batch_sizes_fn = data_shard.balanced_batch_sizes.make_batch_sizes_fn(
                    self._loader_id, epoch, len(data_shard.trained_before_reshard)
                )
                batches.num_workers = data_shard.num_workers
            return (batches[batch_index] for batch_index in batch_indices[skip:])
        all_batches = order.to_batches(data_shard.count_last_leases(self._loader_id, epoch))
        return (all_batches[batch_index] for batch_index in iter(lambda: leases.acquire(len(all_batches)), None))

    def _batches_and_owned_positions(
        self, order: EpochOrder, epoch: int, data_shard: DataShard
    ) -> tuple[Sequence[Any], Sequence[int]]:
        """Returns a list of batches, and the positions of this worker's batches in the list."""
        sharding_id = data_shard.num_reshards(self._loader_id, epoch)
        if isinstance(order.items, np.ndarray) and data_shard.assign_mode != "round_robin":
            is_local = data_shard.ownership_mask(order.items, self._dataset_length, epoch, sharding_id)
            batches = replace(order, items=order.items[is_local]).to_batches(1)
            return batches, range(len(batches))
        batches = order.to_batches(data_shard.num_workers_sharing_last_step)
        is_local = data_shard.ownership_mask(np.arange(len(batches)), len(batches), epoch, sharding_id)
        return batches, np.flatnonzero(is_local).tolist()

    def _cached(self, name: str, key: object, compute: Callable[[], Any]) -> Any:
        if name not in self._length_and_order_cache or self._length_and_order_cache[name][0] != key:
            self._length_and_order_cache[name] = (key, compute())
        return self._length_and_order_cache[name][1]

    # --- the order of an epoch ---

    def _remaining_order(self, epoch: int, data_shard: DataShard) -> EpochOrder | None:
        """Returns the epoch's order without the samples already trained on; None if the sampler is too long to list."""
        trained = data_shard.trained_batch_records(self._loader_id, epoch)

        def compute() -> EpochOrder | None:
            if (order := self._global_order(epoch)) is None:
                return None
            batch_size = order.batch_size or 0
            for record in trained:
                order = (
                    order.without_trained_slices(record)
                    if data_shard.divides_batches
                    else order.without_trained_samples(record, self._dataset_length)
                )
            return order.divided(batch_size) if data_shard.divides_batches else order

        remaining: EpochOrder | None = self._cached("left", (epoch, trained, data_shard.divides_batches), compute)
        return remaining

    def _global_order(self, epoch: int) -> EpochOrder | None:
        sampler: Any = self._loader.batch_sampler
        if type(sampler) is not BatchSampler:
            drawn = self._read_user_sampler(self._loader.sampler if sampler is None else sampler, epoch)
            return None if drawn is None else EpochOrder(drawn)
        inner: Any = sampler.sampler
        indices: Any
        if type(inner) is SequentialSampler:
            indices = np.arange(len(inner))
        elif _is_default_sampler(sampler):
            generator = torch.Generator().manual_seed(self._shuffle_seed(epoch))
            indices = torch.randperm(len(inner), generator=generator, device="cpu").numpy()
        else:
            indices = self._read_user_sampler(inner, epoch)
            if indices is None:
                return None
            if all(isinstance(index, int | np.integer) and index >= 0 for index in indices):
                indices = np.array(indices, dtype=np.int64)
        return EpochOrder(indices, sampler.batch_size, sampler.drop_last)

    def _shuffle_seed(self, epoch: int) -> int:
        return self._data_shard.shuffle_seed(self._loader_id, epoch, self._first_loader_sharing_rng)

    def _read_user_sampler(self, sampler: Any, epoch: int) -> list[Any] | None:
        """Returns the output of the script's own sampler for this epoch; None if it is too long for a list. Reads the
        sampler only once an epoch, since reading can change the sampler's state."""
        if epoch not in self._orders_by_epoch and not self._is_sampler_too_long_to_list:
            with temporary_seed(self._shuffle_seed(epoch), *_user_generators(self._loader)):
                if self._max_batches is not None:
                    drawn: list[Any] | None = list(islice(sampler, self._max_batches))
                else:
                    drawn = _to_list_unless_too_long(
                        sampler, min(_MAX_LISTED_INDICES, 4 * self._dataset_length or _MAX_LISTED_INDICES)
                    )
            self._is_sampler_too_long_to_list = drawn is None
            for old in [cached_epoch for cached_epoch in self._orders_by_epoch if cached_epoch < epoch - 1]:
                del self._orders_by_epoch[old]
            self._orders_by_epoch[epoch] = drawn
            self._last_sampler_summary = self._summarize_sampler_state()
        return self._orders_by_epoch.get(epoch)

    def _summarize_sampler_state(self) -> list[object]:
        return [self._dataset_length, *map(summarize_sampler_attributes, nested_samplers(self._loader))]

    @property
    def _dataset_length(self) -> int:
        """The number of samples in the data set; 0 if it has no length."""
        dataset = self._loader.dataset
        return len(dataset) if isinstance(dataset, Sized) else 0


def _to_list_unless_too_long(sampler: Iterable[Any], max_indices: int) -> list[Any] | None:
    """Returns a sampler's output as a list. Gives up and returns None after ``max_indices`` indices, since the sampler
    may never end."""
    listed = []
    num_indices = 0
    for item in sampler:
        listed.append(item)
        num_indices += len(item) if isinstance(item, list | tuple) or getattr(item, "ndim", 0) > 0 else 1
        if num_indices > max_indices:
            return None
    return listed


def _is_default_sampler(sampler: Any) -> bool:
    """True for the sampler that a DataLoader creates by default, with or without ``shuffle=True``."""
    if type(sampler) is not BatchSampler:
        return False
    inner: Any = sampler.sampler
    if type(inner) is RandomSampler:
        return not inner.replacement and inner.generator is None and inner.num_samples == len(inner.data_source)
    return type(inner) is SequentialSampler


def nested_samplers(loader: DataLoader[Any]) -> list[Any]:
    """Returns the loader's samplers, and the samplers inside them."""
    samplers: list[Any] = []
    for sampler in (loader.sampler, loader.batch_sampler):
        inner: Any = sampler
        while inner is not None and len(samplers) < 10:
            samplers.append(inner)
            inner = getattr(inner, "sampler", None)
    return samplers


def _user_generators(loader: DataLoader[Any]) -> list[torch.Generator]:
    """Returns the random generators that the script has given to a loader or its samplers. Other loaders may use the
    same generators, so their states can differ between workers."""
    candidates = [loader.generator]
    for sampler in nested_samplers(loader):
        candidates += getattr(sampler, "__dict__", {}).values()
    return list({id(value): value for value in candidates if isinstance(value, torch.Generator)}.values())
